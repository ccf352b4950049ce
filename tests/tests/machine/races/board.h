/* Start-up code and devices for the guests in this folder. Every hart calls main with its number. Hart 0
 * powers the board off with main's result, and the others sleep. */
#include <stdint.h>

#define UART ((volatile uint8_t *)0x10000000)
#define MSIP ((volatile uint32_t *)0x2000000)
#define MTIMECMP ((volatile uint64_t *)0x2004000)
#define MTIME (*(volatile uint64_t *)0x200bff8)
#define PLIC ((volatile uint32_t *)0xc000000)
#define FINISHER (*(volatile uint32_t *)0x100000)

#define SOFTWARE_IRQ 0x8
#define TIMER_IRQ 0x80
#define EXTERNAL_IRQ 0x800
#define UART_SOURCE 10
#define PLIC_CLAIM PLIC[0x200004 / 4]

#define HANDLER __attribute__((interrupt("machine"), aligned(4)))
#define atomic_add(word, n) __atomic_fetch_add(word, n, __ATOMIC_SEQ_CST)

static inline void wfi(void) { asm volatile("wfi" ::: "memory"); }
static inline void interrupts_on(void) { asm volatile("csrsi mstatus, 8" ::: "memory"); }
static inline void interrupts_off(void) { asm volatile("csrci mstatus, 8" ::: "memory"); }

static inline void set_handler(void (*handler)(void), uint64_t irqs) {
    asm volatile("csrw mtvec, %0; csrw mie, %1" ::"r"(handler), "r"(irqs) : "memory");
}

static inline void enable_uart_interrupt(void) {
    PLIC[UART_SOURCE] = 1;
    PLIC[0x2000 / 4] = 1 << UART_SOURCE;
    UART[1] = 1;
}

static inline void lock(volatile int *word) {
    while (__atomic_exchange_n(word, 1, __ATOMIC_ACQUIRE)) {}
}

static inline void unlock(volatile int *word) { __atomic_store_n(word, 0, __ATOMIC_RELEASE); }

static inline void print(const char *text) {
    while (*text) UART[0] = *text++;
}

/* Stands for work that shares no data. A round takes a few instructions. */
__attribute__((noipa)) uint32_t compute(uint32_t rounds) {
    uint32_t crc = ~0u;
    while (rounds--) crc = crc >> 1 ^ (crc & 1 ? 0xedb88320 : 0);
    return crc;
}

/* Returns on hart 0 once every hart has called it, and at once on the other harts. */
static inline void join(int hart) {
    static volatile int arrived;
    atomic_add(&arrived, 1);
    while (hart == 0 && arrived < HARTS) {}
}

int main(int hart);

void start(int hart) {
#ifdef SELF_TEST_ROUNDS
    static volatile int is_tested;
    if (hart == 0) {
        compute(SELF_TEST_ROUNDS);
        print("self test: ok\n");
        is_tested = 1;
    }
    while (!is_tested) {}
#endif
    int code = main(hart);
    if (hart == 0) FINISHER = code ? code << 16 | 0x3333 : 0x5555;
    for (;;) wfi();
}

asm(".pushsection .text.init, \"ax\"\n"
    ".globl _start\n"
    "_start: csrr a0, mhartid; li sp, 0x80100000; slli t0, a0, 16; add sp, sp, t0; j start\n"
    ".popsection");
