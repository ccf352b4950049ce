// Reads a file as QEMU reads an input event: one byte, an array, and the first byte of the next event.
//
// usage: reader FILE SIZE COUNT

#define _FILE_OFFSET_BITS 64
#include <stdio.h>
#include <stdlib.h>

int main(int argc, char **argv) {
    FILE *file = argc == 4 ? fopen(argv[1], "rb") : NULL;
    if (!file) return 2;
    size_t size = strtoul(argv[2], NULL, 10);
    size_t count = strtoul(argv[3], NULL, 10);

    // QEMU allocates its buffer. With a fixed size, compilers that lack level 3 of _FORTIFY_SOURCE make the same call.
    char data[16];
    int first = getc(file);
    size_t items = fread(data, size, count, file);
    printf("%c %zu:%.*s ", first, items, (int)(items * size), data);
    if (feof(file)) printf("EOF");
    else printf("%c", getc(file));
    return 0;
}
