// Guests for three CPUs whose outcome depends on the order of their turns.

#include "three_cpus.h"

volatile unsigned total, has_started[CPUS], is_done[CPUS], counts[CPUS];

NOINLINE static void fail(void) {
#if defined __x86_64__
    out(0xf4, 1);
#elif defined __aarch64__
    static const unsigned long reason[] = {0x20026, 1};
    __asm__ volatile("mov x1, %0; mov x0, 0x18; hlt 0xf000" : : "r"(reason) : "x0", "x1");
#else
    REGISTER(0x100000) = 0x13333;
#endif
    for (;;) {}
}

void on_tick(void) {}
void on_fault(void) {}

#ifdef EXCHANGES
// Exchanges a quadword between blocks that set no flags. QEMU 7.2 sets the direction flag if it stops just before and just after that.
// The host's timing can cause that now and then, so only repeated corruptions fail.
NOINLINE void update(unsigned cpu) {
    static unsigned long word, corruptions;
    for (unsigned round = 0; round < 10000; round++) {
        unsigned long flags, garbage = 0x400;
        __asm__ volatile("jmp 1f; 1: mov %2, %%eax; add %k1, %%edx; cmpxchg8b %2; mov %2, %%eax; jmp 2f\n"
                         "2: mov %2, %%eax; jmp 3f; 3: test %%eax, %%eax; pushf; pop %0; cld"
                         : "=r"(flags), "+r"(garbage), "+m"(word) : "b"(0), "c"(0) : "rax", "rdx");
        if (flags & 0x400 && ++corruptions > 1) return;
        for (volatile unsigned step = 0; step < round % 64; step++) {}
    }
    counts[cpu] = 1;
}
#else
// Each CPU gets here once, so only a stop at the right instruction of new code loses an update.
NOINLINE void update(unsigned cpu) {
    for (volatile unsigned step = 0; step < 1000; step++) {}
#ifdef FIXED
    counts[cpu] = 1;
#else
    total = total + 1; // The update.
#endif
}
#endif

NOINLINE void work(unsigned cpu) {
    has_started[cpu] = 1;
    while (!has_started[0] || !has_started[1] || !has_started[2]) __asm__ volatile(RELAX);
    update(cpu);
    is_done[cpu] = 1;
    while (cpu != 0) __asm__ volatile(SLEEP);
    while (!is_done[1] || !is_done[2]) __asm__ volatile(RELAX);
    if (total + counts[0] + counts[1] + counts[2] != CPUS) fail();
    finish();
}
