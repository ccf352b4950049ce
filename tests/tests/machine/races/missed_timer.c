/* A single hart starts a timer and sleeps. If the timer expires between the test of the flag and the WFI, the
 * hart sleeps for ever. */
#include "board.h"

static volatile int has_expired;

HANDLER static void expire(void) {
    MTIMECMP[0] = UINT64_MAX;
    has_expired = 1;
}

int main(int hart) {
    MTIMECMP[0] = MTIME + 1000;
    set_handler(expire, TIMER_IRQ);
#ifdef FIXED
    while (!has_expired) {
        wfi();
        interrupts_on();
        interrupts_off();
    }
#else
    interrupts_on();
    while (!has_expired) wfi();
#endif
    return 0;
}
