// Leaves behind a process whose threads wait forever. Each prints its name, its id, and the object that it waits for.

#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

struct { int count; pthread_mutex_t lock; } accounts[2];
pthread_mutex_t *on_heap, abandoned, inheriting[2];
pthread_cond_t never;
pthread_barrier_t both, inheritors;
int console;

void announce(const char *name, void *object) {
    pthread_setname_np(pthread_self(), name);
    dprintf(1, "@hang %s %d %p\n", name, gettid(), object);
}

void lock_both(pthread_mutex_t *first, pthread_mutex_t *second, pthread_barrier_t *barrier) {
    pthread_mutex_lock(first);
    pthread_barrier_wait(barrier);
    pthread_mutex_lock(second);
}

void *left(void *_) { announce("left", on_heap); lock_both(&accounts[1].lock, on_heap, &both); return 0; }
void *right(void *_) { announce("right", &accounts[1].lock); lock_both(on_heap, &accounts[1].lock, &both); return 0; }
void *up(void *_) { announce("up", inheriting + 1); lock_both(inheriting, inheriting + 1, &inheritors); return 0; }
void *down(void *_) { announce("down", inheriting); lock_both(inheriting + 1, inheriting, &inheritors); return 0; }
void *quit(void *_) { pthread_mutex_lock(&abandoned); return 0; }
void *orphan(void *_) { announce("orphan", &abandoned); pthread_mutex_lock(&abandoned); return 0; }

void *timed(void *_) {
    announce("timed", on_heap);
    usleep(30000);
    pthread_mutex_timedlock(on_heap, &(struct timespec){ time(0) + 999 });
    return 0;
}

// The first reader of a terminal holds a mutex of the kernel.
void *reader(void *name) { char byte; announce(name, &byte); read(console, &byte, 1); return 0; }

int main(void) {
    if (fork()) return usleep(200000);
    pthread_t thread;
    console = open("/dev/console", O_RDONLY);
    on_heap = calloc(1, sizeof *on_heap);
    pthread_barrier_init(&both, 0, 2);
    pthread_barrier_init(&inheritors, 0, 2);
    pthread_mutexattr_t attributes;
    pthread_mutexattr_init(&attributes);
    pthread_mutexattr_setprotocol(&attributes, PTHREAD_PRIO_INHERIT);
    for (int i = 0; i < 2; i++) pthread_mutex_init(inheriting + i, &attributes);
    pthread_create(&thread, 0, quit, 0);
    pthread_join(thread, 0);
    void *(*const bodies[])(void *) = { left, right, orphan, reader, reader, up, down, timed };
    for (int i = 0; i < 8; i++) pthread_create(&thread, 0, bodies[i], i == 3 ? "reader-a" : "reader-b");
    announce("hang", &never);
    pthread_mutex_lock(&accounts[0].lock);
    pthread_cond_wait(&never, &accounts[0].lock);
}
