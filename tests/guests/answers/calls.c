// Calls short functions while a timer interrupts them. With -DTHREADS, each tick switches between two RISC-V threads.

#define FUNCTION __attribute__((noipa))

volatile unsigned ticks;

void on_fault(void) {}

#ifdef SHORT_TURNS
#define CALLS 3000

// The ticks are so frequent and irregular that both threads often stop at the same instruction.
void on_tick(void) {
#ifdef CHANGES_REGISTER
    __asm__ volatile("addi tp, tp, 1");
#endif
    ticks = ticks * 1664525 + 1013904223;
    REGISTER(0x2004000) = REGISTER(0x200bff8) + SHORT_TURNS + (ticks >> 16) % (SHORT_TURNS / 2 + 1);
}
#else
#define CALLS 30000

// The delay varies, so that the ticks interrupt different instructions.
void on_tick(void) {
    acknowledge_timer();
    for (volatile unsigned left = 500 + ticks++ % 7; left; left--) {}
}
#endif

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
    for (unsigned number = first; number < first + CALLS; number++) {
        volatile unsigned left = 1 + indirect(number) % 4;
        count_down(number, &left);
    }
}

#ifdef THREADS
#include "switch_threads.h"

volatile int is_done;

static void second_thread(void) {
    work(CALLS);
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
    work(CALLS);
    finish();
}
#endif
