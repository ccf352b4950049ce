/* Two harts move a buffer between two pools in opposite directions. Each locks its source pool first. */
#include "board.h"

static struct pool {
    volatile int lock, buffers;
} pools[2] = {{0, 4}, {0, 4}};

static void move(struct pool *from, struct pool *to) {
#ifdef FIXED
    lock(&(from < to ? from : to)->lock);
    lock(&(from < to ? to : from)->lock);
#else
    lock(&from->lock);
    lock(&to->lock);
#endif
    from->buffers--;
    to->buffers++;
    unlock(&to->lock);
    unlock(&from->lock);
}

int main(int hart) {
    compute(100);
    move(&pools[hart], &pools[1 - hart]);
    join(hart);
    return pools[0].buffers != 4 || pools[1].buffers != 4;
}
