// A test for the board `mps2-an385`, which reports its result by semihosting. FAILS and HANGS select a bug.

volatile unsigned total;

static void finish(unsigned reason) {
    __asm__ volatile("mov r1, %0; movs r0, #0x18; bkpt 0xab" : : "r"(reason) : "r0", "r1");
}

static void hard_fault(void) {
    finish(0x20023);
}

static void add(unsigned value) {
    total += value;
}

void reset(void) {
    for (unsigned value = 1; value <= 4; value++) {
        add(value);
        total *= 2;
    }
#ifdef FAILS
    *(volatile unsigned *)0x70000000 = total;
#endif
#ifdef HANGS
    for (;;) __asm__ volatile("wfi");
#endif
    finish(0x20026);
}

__attribute__((section(".vectors"))) void *const vectors[] = {(void *)0x20010000, reset, 0, hard_fault};
