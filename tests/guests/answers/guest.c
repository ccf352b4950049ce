// A guest whose timer interrupts a few nested functions, and which takes one fault. The board's header provides the
// entry point, a trap stub without unwind tables, `start_timer`, `acknowledge_timer`, `finish` and `FAULT`.

#define NOINLINE __attribute__((noipa))
#define ROUNDS 6

volatile unsigned level, ticks, faults, sink;

static inline __attribute__((always_inline)) void mix(unsigned value) {
    sink = sink * 33 + value;
}

NOINLINE void leaf(unsigned steps) {
    for (unsigned step = 0; step < steps; step++) mix(step);
}

NOINLINE void middle(unsigned round) {
    for (unsigned call = 0; call < 200; call++) leaf(300 + round);
    mix(round);
}

NOINLINE void set_level(unsigned round) {
    level = 0x01020300 + round;
    mix(round);
}

NOINLINE void poke(void) {
    FAULT; // @fault
    mix(0);
}

NOINLINE void outer(unsigned round) {
    set_level(round);
    middle(round);
    if (round == 3) poke();
    mix(round);
}

NOINLINE void count_tick(void) {
    for (volatile unsigned step = 0; step < 2000; step++) {}
    ticks++;
}

NOINLINE void on_tick(void) {
    count_tick();
    acknowledge_timer();
}

NOINLINE void on_fault(void) {
    faults++;
}

#ifdef HAS_UNUSED
// The linker discards this function, and leaves its debug information at address 0.
NOINLINE void unused(void) {
    volatile char frame[400];
#pragma GCC unroll 400
    for (unsigned index = 0; index < sizeof frame; index++) frame[index] = sink;
}
#endif

NOINLINE void run(void) {
    start_timer();
    for (unsigned round = 1; round <= ROUNDS; round++) outer(round);
    finish();
}
