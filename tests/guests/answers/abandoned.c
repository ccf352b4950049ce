// Leaves every other call of `job` with a jump, under a timer that interrupts every instruction sooner or later.

#define KEEP __attribute__((noipa))

void *target[5];
volatile int caught, turn;
unsigned random = 1;

// The next interrupt comes a few dozen instructions after the handler.
void on_tick(void) {
    acknowledge_timer();
    random = random * 1103515245 + 12345;
#ifdef __riscv
    REGISTER(0x2004000) = REGISTER(0x200bff8) + DELAY + (random >> 16) % DELAY;
#elif defined(__arm__)
    REGISTER(0xe000e014) = DELAY + (random >> 16) % DELAY;
#endif
}
void on_fault(void) {}

KEEP int job(int n) {
    if (n & 1) __builtin_longjmp(target, 1);
    return 100 + n;
}
KEEP int other(int n) { return 7; }
int (*volatile table[])(int) = {job, other};

// The caller jumps to the return address.
KEEP void ignore(int n) {
    if (__builtin_setjmp(target)) caught++;
    else job(n);
    turn++;
}

// The caller repeats the call, perhaps with another function.
KEEP void pass(int index, int n) {
    if (__builtin_setjmp(target)) {
        caught++;
        return;
    }
    turn += table[index](n);
}

void run(void) {
    if (DELAY > 1) start_timer();
    for (int n = 0; n < CALLS; n += 4) {
        ignore(n);
        ignore(n + 1);
        pass(0, n + 2);
        pass(0, n + 3);
        if (n & 4) pass(1, 0);
    }
    finish();
}
