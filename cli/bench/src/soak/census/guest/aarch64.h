// The board `virt`, at EL1 with the MMU off.

#define HAS_VIRTIO
#define VIRTIO_MMIO(slot) (0xa000000 + 0x200 * (slot))

__asm__(
    ".macro each op; .irp n, 0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15,16,17,18,30; \\op x\\n, [sp, 8*\\n]; .endr; .endm\n"
    ".globl _start\n"
    "_start: mov x0, 0x40300000; mov sp, x0; adr x0, _start; msr vbar_el1, x0; bl run\n"
    "second: mov x0, 0x402f0000; mov sp, x0; bl count\n"
    ".org 0x280; sub sp, sp, 256; each str; bl on_tick; each ldr; add sp, sp, 256; eret\n"
    "psci: hvc 0; ret\n"
    "semihost: hlt 0xf000; ret");

void second(void);
void psci(unsigned long function, unsigned long cpu, void (*entry)(void));
void semihost(unsigned long request, const void *arguments);

static void start_board(void) {
    WORD(0x9000030) = 0x301;
    // The interrupt controller passes on the virtual timer's interrupt.
    WORD(0x8000000) = 1;
    WORD(0x8000100) = 1 << 27;
    WORD(0x8010004) = 0xff;
    WORD(0x8010000) = 1;
    __asm__ volatile("msr cntv_ctl_el0, %0; msr daifclr, 2" : : "r"(1ul));
}

static void start_second_cpu(void) { psci(0xc4000003, 1, second); }
static void set_timer(unsigned microseconds) { __asm__ volatile("msr cntv_tval_el0, %0" : : "r"(microseconds * 62ul)); }
static void put(char byte) { WORD(0x9000000) = byte; }
static int get(void) { return WORD(0x9000018) & 16 ? -1 : BYTE(0x9000000); }
static void reset(void) { psci(0x84000009, 0, 0); }
static void power_off(void) { psci(0x84000008, 0, 0); }
static void exit_with_33(void) { semihost(0x18, (const unsigned long[]){0x20026, 33}); }

static unsigned read_clocks(void) {
    unsigned long counter;
    __asm__ volatile("mrs %0, cntvct_el0" : "=r"(counter));
    return counter + WORD(0x9010000);
}
