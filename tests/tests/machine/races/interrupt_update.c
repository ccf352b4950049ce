/* A timer interrupt adds jobs to a counter, which the main loop decrements with interrupts enabled. */
#include "board.h"

#define JOBS 8

static volatile int waiting, submitted;

HANDLER static void tick(void) {
    waiting++;
    MTIMECMP[0] = ++submitted < JOBS ? MTIME + 500 : UINT64_MAX;
}

int main(int hart) {
    int finished = 0;
    MTIMECMP[0] = MTIME + 500;
    set_handler(tick, TIMER_IRQ);
    interrupts_on();
    while (submitted < JOBS || waiting) {
        if (!waiting) continue;
        compute(100);
        finished++;
#ifdef FIXED
        interrupts_off();
        waiting--;
        interrupts_on();
#else
        waiting--;
#endif
    }
    return finished != JOBS;
}
