// Calls short functions while a timer interrupts them. With -DTHREADS, each tick switches between two RISC-V threads.

#define FUNCTION __attribute__((noipa))

volatile unsigned ticks;

void on_fault(void) {}

// The delay varies, so that the ticks interrupt different instructions.
void on_tick(void) {
    acknowledge_timer();
    for (volatile unsigned left = 500 + ticks++ % 7; left; left--) {}
}

FUNCTION unsigned mix(unsigned number) { return number * number + 1; }

// The loop starts at the function's first instruction.
FUNCTION void count_down(unsigned number, volatile unsigned *left) {
    while (--*left) {}
}

unsigned (*volatile indirect)(unsigned) = mix;

#ifdef ALTERNATES
// One instruction calls this function and `count_down` in turn.
FUNCTION void skip(unsigned number, volatile unsigned *left) {}

void (*volatile targets[])(unsigned, volatile unsigned *) = { skip, count_down };
#define count_down(number, left) for (volatile int i = 0; i < 2; i++) targets[i](number, left)
#endif

FUNCTION void work(unsigned first) {
    for (unsigned number = first; number < first + 30000; number++) {
        volatile unsigned left = 1 + indirect(number) % 4;
        count_down(number, &left);
    }
}

#ifdef THREADS
#include "switch_threads.h"

volatile int is_done;

static void second_thread(void) {
    work(30000);
    for (is_done = 1;;) {}
}

void run(void) {
    start_threads(second_thread);
    work(0);
    while (!is_done) {}
    finish();
}
#else
void run(void) {
    start_timer();
    work(0);
    work(30000);
    finish();
}
#endif
