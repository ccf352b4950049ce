/* The UART's interrupt handler counts the bytes that it buffers, and the main loop decrements the count with
 * interrupts enabled. */
#include "board.h"

static volatile int buffered, is_line_complete, received;

HANDLER static void receive(void) {
    uint32_t source = PLIC_CLAIM;
    if (UART[5] & 1) {
        is_line_complete = UART[0] == '\n';
        buffered++;
        received++;
    }
    PLIC_CLAIM = source;
}

int main(int hart) {
    int consumed = 0;
    set_handler(receive, EXTERNAL_IRQ);
    enable_uart_interrupt();
    interrupts_on();
    while (!is_line_complete || buffered) {
        if (!buffered) continue;
        compute(20);
        consumed++;
#ifdef FIXED
        atomic_add(&buffered, -1);
#else
        buffered--;
#endif
    }
    return consumed != received;
}
