/* Each hart sends one packet and adds its length to a shared statistic, without a lock. */
#include "board.h"

static volatile int bytes_sent;

static void send(int length) {
    compute(length);
#ifdef FIXED
    atomic_add(&bytes_sent, length);
#else
    bytes_sent += length;
#endif
}

int main(int hart) {
    send(64);
    join(hart);
    return bytes_sent != 64 * HARTS;
}
