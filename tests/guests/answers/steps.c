// Recursion, a long line and a loop for stepping, beside a timer. A comment names each line.

volatile int total;

void on_tick(void) { acknowledge_timer(); }
void on_fault(void) {}

static int depth(int level) { // @entry
    int below = 0; // @first
    if (level > 0) // @test
        below = depth(level - 1); // @recursion
    total += level; // @sum
    return below + 1; // @return
} // @end

void run(void) {
    start_timer();
    int levels = depth(3); // @call
    for (volatile int i = 0; i < 1000000; i++) {} // @long
    total = levels; // @store
    finish(); // @finish
}
