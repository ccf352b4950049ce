// The boards `mps2-an385` and `mps2-an521`. The compiler's command line defines the address UART.

__asm__(
    ".syntax unified; .thumb; .globl _start\n"
    "_start: .word 0x20004000, run; .fill 13, 4, 0; .word on_tick\n"
    ".org 0x400; second: .word 0x20002000, count\n"
    ".thumb_func; semihost: bkpt 0xab; bx lr");

extern const char second[];
unsigned semihost(unsigned request, const void *arguments);

static void start_board(void) {
    WORD(UART + 16) = 16;
    WORD(UART + 8) = 3;
    // QEMU looks for input only after a read.
    (void)WORD(UART);
}

static void start_second_cpu(void) {
    WORD(0x50021114) = (unsigned)second;
    WORD(0x50021118) = 0;
}

static void set_timer(unsigned microseconds) {
    WORD(0xe000e014) = microseconds * 25;
    WORD(0xe000e010) = 7;
}

static void put(char byte) { WORD(UART) = byte; }
static int get(void) { return WORD(UART + 4) & 2 ? BYTE(UART) : -1; }
// Reads SysTick, and the host's clocks through semihosting.
static unsigned read_clocks(void) { return WORD(0xe000e018) + semihost(0x10, 0) + semihost(0x11, 0); }
static void reset(void) { WORD(0xe000ed0c) = 0x05fa0004; }
static void power_off(void) { semihost(0x18, (void *)0x20026); }
static void exit_with_33(void) { semihost(0x20, (const unsigned[]){0x20026, 33}); }
