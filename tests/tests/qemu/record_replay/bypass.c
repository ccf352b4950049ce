// A library that passes QEMU's calls of FUNCTION, which is fread or fwrite, directly to the C library. It imitates a
// variant of that function that the tap does not know.

#include <dlfcn.h>
#include <stddef.h>

#define NAME(function) #function
#define NAME_OF(function) NAME(function)

size_t FUNCTION(void *data, size_t size, size_t count, void *file) {
    size_t (*own)(void *, size_t, size_t, void *) = dlsym(dlopen("libc.so.6", RTLD_LAZY), NAME_OF(FUNCTION));
    return own(data, size, count, file);
}
