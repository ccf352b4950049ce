// A guest whose functions get pseudo-random arguments while a timer interrupts them. Define SEED.

#define NOINLINE __attribute__((noipa))
#define ROUNDS 60

enum state { IDLE, BUSY, BROKEN = -3 };

struct device {
    char name[8];
    enum state state;
    unsigned ready : 1;
    int level : 5;
    union {
        short halves[2];
        unsigned whole;
    };
    struct device *next;
};

struct device devices[3] = {{"uart", .next = &devices[1]}, {"disk", .next = &devices[2]}, {"net"}};
volatile unsigned sink;
unsigned random = SEED;
long long last_wide;
int results[ROUNDS];

void on_tick(void) {
    acknowledge_timer();
}

void on_fault(void) {}

NOINLINE unsigned draw(void) {
    random = random * 1103515245 + 12345;
    return random >> 4;
}

NOINLINE int settle(int value) {
    for (unsigned step = 0; step < 20000; step++) sink = step;
    return value % 1000;
}

NOINLINE int update(struct device *dev, int delta, long long wide) {
    dev->level = delta;
    // QEMU keeps these two in the host's registers when it reaches the marked line.
    int mixed = delta * 5 + (int)wide;
    int twice = mixed ^ (delta >> 3);
    __asm__ volatile("" : "+r"(mixed), "+r"(twice));
    __asm__ volatile("nop" : : "r"(mixed), "r"(twice), "r"(delta), "r"(dev) : "memory"); // @mixed
    dev->whole = twice;
    last_wide = wide;
    dev->state = mixed & 1 ? BUSY : BROKEN;
    return settle(mixed);
}

NOINLINE int depth(int left) {
    if (left == 0) return settle(0);
    int inner = depth(left - 1);
    sink = inner;
    return inner + 10;
}

NOINLINE int play(void) {
    for (int round = 0; round < ROUNDS; round++) {
        results[round] = update(&devices[round % 3], (int)(draw() & 0xffff) - 0x8000, -((long long)draw() << 9));
    }
    return depth(3) + 1;
}

NOINLINE int stop(void) {
    settle(0);
    finish();
    return 0;
}

NOINLINE void run(void) {
    start_timer();
    play();
    stop();
}
