// Two threads for RISC-V that race for a counter. The timer preempts the first, and the second yields with a system call.

#include "switch_threads.h"

volatile unsigned total, updates, rounds, lost;

__attribute__((noipa)) static void work(unsigned count) {
    for (volatile unsigned i = 0; i < count; i++) {}
}

void on_fault(void) {}

void on_tick(void) {
    acknowledge_timer();
}

static void second_thread(void) {
    for (;;) {
        total++;
        rounds++;
        __asm__ volatile("ecall" : : : "memory");
    }
}

void run(void) {
    start_threads(second_thread);
    while (rounds < 40) {
        unsigned old = total;
        work(20);
        total = old + 1;
        updates++;
        work(23);
    }
    work(400); // The last switch is no longer near the reads below.
    lost = updates + rounds - total;
    finish();
}
