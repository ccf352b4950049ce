// A guest for three CPUs, which update `total` without a lock and count the updates that they lose. Each CPU also writes its
// own number to `owner`, and takes faults. CPU 0 has a timer.

#include "three_cpus.h"

#define ROUNDS 5
#define UPDATES 600

volatile unsigned total, lost, owner, ticks, has_started[CPUS], is_done[CPUS];

NOINLINE void on_tick(void) {
    ticks++;
    acknowledge_timer();
}

NOINLINE void on_fault(void) {
    __asm__ volatile("nop");
}

NOINLINE void delay(void) {
    for (volatile unsigned step = 0; step < 20; step++) {}
}

NOINLINE void update(void) {
    unsigned before = total;
    delay();
    total = before + 1;
}

NOINLINE void claim(unsigned cpu) {
    owner = cpu;
    FAULT;
}

NOINLINE void work(unsigned cpu) {
    has_started[cpu] = 1;
    while (!has_started[1] || !has_started[2]) __asm__ volatile(RELAX);
    if (cpu == 0) start_timer();
    for (unsigned round = 0; round < ROUNDS; round++) {
        claim(cpu);
        for (unsigned step = 0; step < UPDATES; step++) update();
    }
    is_done[cpu] = 1;
    while (cpu != 0) __asm__ volatile(SLEEP);
    while (!is_done[1] || !is_done[2]) __asm__ volatile(RELAX);
    lost = CPUS * ROUNDS * UPDATES - total;
    finish();
}
