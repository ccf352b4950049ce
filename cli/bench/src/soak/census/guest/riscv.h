// The board `virt`, in machine mode.

#define HAS_VIRTIO
#define VIRTIO_MMIO(slot) (0x10001000 + 0x1000 * (slot))
#define TIME (*(volatile unsigned long *)0x200bff8)

__asm__(
    ".globl _start\n"
    "_start: li sp, 0x80100000; bnez a0, 1f; call run\n"
    // The second CPU waits for a software interrupt, without taking it.
    "1:  li sp, 0x800f0000; csrs mie, 8; wfi; csrr t0, mip; andi t0, t0, 8; beqz t0, 1b; csrc mie, 8; call count");

__attribute__((interrupt, aligned(4))) static void stub(void) { on_tick(); }

static void start_board(void) { __asm__ volatile("csrw mtvec, %0; csrs mie, %1; csrs mstatus, 8" : : "r"(stub), "r"(0x80)); }
static void start_second_cpu(void) { WORD(0x2000004) = 1; }
static void set_timer(unsigned microseconds) { *(volatile unsigned long *)0x2004000 = TIME + microseconds * 10; }
static void put(char byte) { BYTE(0x10000000) = byte; }
static int get(void) { return BYTE(0x10000005) & 1 ? BYTE(0x10000000) : -1; }
static unsigned read_clocks(void) { return TIME + WORD(0x101000); }
static void reset(void) { WORD(0x100000) = 0x7777; }
static void power_off(void) { WORD(0x100000) = 0x5555; }
static void exit_with_33(void) { WORD(0x100000) = 33 << 16 | 0x3333; }
