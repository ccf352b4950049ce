// A library for LD_PRELOAD that imitates a busy host: now and then, a thread loses its core when it releases a lock.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <stdlib.h>
#include <unistd.h>

static pid_t main_thread;

// Heddle would take a later call of `getpid` for the guest's semihosting request.
__attribute__((constructor)) static void start(void) { main_thread = getpid(); }

int pthread_mutex_unlock(pthread_mutex_t *mutex) {
    static int (*unlock)(pthread_mutex_t *);
    static __thread unsigned seed;
    if (!unlock) unlock = dlsym(RTLD_NEXT, "pthread_mutex_unlock");
    if (!seed) seed = gettid();
    int result = unlock(mutex);
    // QEMU's main thread releases so many locks while it starts that it gets fewer delays.
    int dice = rand_r(&seed);
    if (dice % 40 == 0 && (gettid() != main_thread || dice % 400 == 0)) usleep(50);
    return result;
}
