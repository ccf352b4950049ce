/* Hart 0 sleeps until hart 1 sends it an interrupt. If the interrupt arrives between the test of the flag and
 * the WFI, hart 0 sleeps for ever. */
#include "board.h"

static volatile int has_reply;

HANDLER static void doorbell(void) {
    MSIP[0] = 0;
    has_reply = 1;
}

int main(int hart) {
    if (hart == 1) {
        compute(300);
        MSIP[0] = 1;
        return 0;
    }
    set_handler(doorbell, SOFTWARE_IRQ);
#ifdef FIXED
    while (!has_reply) {
        wfi();
        interrupts_on();
        interrupts_off();
    }
#else
    interrupts_on();
    while (!has_reply) wfi();
#endif
    return 0;
}
