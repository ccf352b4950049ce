// Leaves every other one of CALLS calls of `job` with a jump. Unless DELAY is 0, a timer with about that period
// interrupts every instruction sooner or later.

#define KEEP __attribute__((noipa))

void *target[5];
volatile int caught, turn;
unsigned random = 1;

void on_tick(void) {
    acknowledge_timer();
    random = random * 1103515245 + 12345;
    unsigned delay = DELAY + (random >> 16) % (DELAY + 1);
#ifdef __riscv
    REGISTER(0x2004000) = REGISTER(0x200bff8) + delay;
#elif defined(__arm__)
    REGISTER(0xe000e014) = delay;
    REGISTER(0xe000e018) = 0;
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
    turn++; // @passed
}

// The caller repeats the call, perhaps with another function.
KEEP void pass(int index, int n) {
    if (__builtin_setjmp(target)) {
        caught++;
        return;
    }
    turn += table[index](n);
}

// Runs IDLE instructions more than a fixed number.
static void idle(void) {
#if defined(__riscv) && defined(IDLE)
    static volatile unsigned rounds = IDLE / 2 + 1;
    unsigned left = rounds;
    __asm__ volatile("1: addi %0, %0, -1; bnez %0, 1b; .rept %1; nop; .endr" : "+r"(left) : "i"(IDLE % 2));
#endif
}

void run(void) {
    idle();
    if (DELAY) start_timer(), on_tick();
    for (int n = 0; n < CALLS; n += 4) {
        ignore(n);
        ignore(n + 1);
        pass(0, n + 2);
        pass(0, n + 3);
        if (n & 4) pass(1, 0);
    }
    idle();
    finish();
}
