// Races with the timer's handler, and counts how often each race has struck.

volatile unsigned total, low, high, ticks, updates, lost, torn;

__attribute__((noipa)) static void work(unsigned rounds) {
    for (volatile unsigned i = 0; i < rounds; i++) {}
}

void on_fault(void) {}

void on_tick(void) {
    acknowledge_timer();
    total++; // The handler's update.
    low++;
    high++;
    ticks++;
}

__attribute__((noipa)) static void update(void) {
    unsigned old = total; // The update's read.
    work(20);
    total = old + 1; // The update's write.
    updates++;
}

__attribute__((noipa)) static void read_halves(void) {
    unsigned first = low;
    work(23);
    if (first != high) torn++;
}

void run(void) {
    start_timer();
    while (ticks < 40) {
        update();
        read_halves();
    }
    work(400); // The last tick is no longer near the reads below.
    lost = updates + ticks - total;
    finish();
}
