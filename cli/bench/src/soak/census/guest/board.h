// The interface that each board's header implements. The compiler's command line defines the address SETTINGS.

#define WORD(address) (*(volatile unsigned *)(unsigned long)(address))
#define BYTE(address) (*(volatile unsigned char *)(unsigned long)(address))

// The second CPU counts up to this number in SHARED_COUNT, and then sleeps.
#define COUNT_MAX 200000

void run(void);
void on_tick(void);

// Enables the serial port and the timer's interrupt.
static void start_board(void);
static void start_second_cpu(void);
static void set_timer(unsigned microseconds);
// Waits for an interrupt.
static void sleep(void);
static void put(char byte);
// Returns a byte of input, or -1.
static int get(void);
static unsigned read_clocks(void);
static void reset(void);
static void power_off(void);
// Makes QEMU exit within the instruction.
static void exit_with_33(void);

#ifdef __i386__
#include "pc.h"
#else
#define SHARED_COUNT WORD(SETTINGS + 12)

#if defined __aarch64__
#include "aarch64.h"
#elif defined __riscv
#include "riscv.h"
#else
#include "cortex_m.h"
#endif

static void sleep(void) { __asm__ volatile("wfi"); }

void count(void) {
    while (SHARED_COUNT < COUNT_MAX) SHARED_COUNT++;
    for (;;) sleep();
}
#endif
