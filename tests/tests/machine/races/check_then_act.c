/* Each hart allocates a DMA channel by finding a free one and then marking it as busy. */
#include "board.h"

static volatile int is_busy[HARTS], users[HARTS];

static int allocate(void) {
    for (int channel = 0;; channel++) {
#ifdef FIXED
        if (!__atomic_exchange_n(&is_busy[channel], 1, __ATOMIC_ACQUIRE)) return channel;
#else
        if (!is_busy[channel]) {
            is_busy[channel] = 1;
            return channel;
        }
#endif
    }
}

int main(int hart) {
    compute(50 + 200 * hart);
    atomic_add(&users[allocate()], 1);
    join(hart);
    for (int channel = 0; channel < HARTS; channel++)
        if (users[channel] > 1) return 1;
    return 0;
}
