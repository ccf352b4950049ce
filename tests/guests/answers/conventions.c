// A guest that passes known values in every place that a calling convention uses.

#define NOINLINE __attribute__((noipa))

struct pair { int a; short b; };
struct triple { long a, b, c; };

void on_tick(void) {}
void on_fault(void) {}

NOINLINE long long many(signed char a, long long b, _Bool c, struct pair d, unsigned short e, long long f, struct triple g,
                        int h, long long i, int j, unsigned k) {
    return b - 1;
}

NOINLINE struct triple large(register int a, struct pair b) {
    return (struct triple){a, b.a, b.b};
}

NOINLINE struct pair small(int a) {
    return (struct pair){a, -2};
}

NOINLINE double floats(float a, int b, double c, float d) {
    return c;
}

NOINLINE void play(void) {
    struct pair pair = {4, -5};
    many(-1, -0x200000000, 1, pair, 65535, 0x700000000, large(8, pair), -9, 10, 11, -1);
    small(7);
    floats(1.5f, 2, -0.1, 0.3f);
}

void run(void) {
#if defined __x86_64__
    __asm__ volatile("mov %0, %%cr4" : : "r"(0x220ul));
#elif defined __aarch64__
    __asm__ volatile("msr cpacr_el1, %0; isb" : : "r"(3ul << 20));
#elif defined __ARM_FP
    REGISTER(0xe000ed88) = 15 << 20;
    __asm__ volatile("isb");
#elif defined __riscv_flen
    __asm__ volatile("csrs mstatus, %0" : : "r"(1 << 13));
#endif
    play();
    finish();
}
