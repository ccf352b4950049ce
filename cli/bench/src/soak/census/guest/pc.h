// The boards `pc` and `q35`, in protected mode.

#define HAS_VIRTIO
#define SHARED_COUNT WORD(0x9100)
#define TEXT(number) #number
#define EXPANDED(name) TEXT(name)

__asm__(
    ".globl _start; .long 0x1badb002, 0, -0x1badb002\n"
    "_start: lgdt gdt_pointer; ljmp $8, $1f\n"
    "1:  mov $0x200000, %esp; call run\n"
    "stub: pusha; call on_tick; mov $0x20, %al; out %al, $0x20; popa\n"
    "spurious: iret\n"
    ".code16; count: incl 0x9100; cmpl $" EXPANDED(COUNT_MAX) ", 0x9100; jb count; hlt; .code32\n"
    ".balign 8; gdt: .quad 0, 0x00cf9b000000ffff; gdt_pointer: .word 15; .long gdt\n"
    "idt_pointer: .word 127; .long idt");

extern const char stub[], spurious[], count[];
volatile unsigned idt[16][2];

static void out8(unsigned short port, unsigned char value) { __asm__ volatile("out %0, %1" : : "a"(value), "d"(port)); }
static void out16(unsigned short port, unsigned short value) { __asm__ volatile("out %0, %1" : : "a"(value), "d"(port)); }
static void out32(unsigned short port, unsigned value) { __asm__ volatile("out %0, %1" : : "a"(value), "d"(port)); }
#define IN(type, port) ({ unsigned type value; __asm__ volatile("in %1, %0" : "=a"(value) : "d"((unsigned short)(port))); value; })

static void start_board(void) {
    // The BIOS has given the timer the vector 8.
    for (unsigned vector = 8; vector < 16; vector++) {
        unsigned handler = (unsigned)(vector == 8 ? stub : spurious);
        idt[vector][0] = 0x80000 | (handler & 0xffff);
        idt[vector][1] = (handler & 0xffff0000) | 0x8e00;
    }
    out8(0x21, 0xfe);
    __asm__ volatile("lidt idt_pointer");
}

static void start_second_cpu(void) {
    for (unsigned at = 0; at < 32; at++) BYTE(0x8000 + at) = count[at];
    // INIT and STARTUP.
    WORD(0xfee00300) = 0xc4500;
    WORD(0xfee00300) = 0xc4608;
}

static void set_timer(unsigned microseconds) {
    static volatile unsigned period;
    if (period == microseconds) return;
    period = microseconds;
    out8(0x43, 0x34);
    out8(0x40, period * 6 / 5);
    out8(0x40, period * 6 / 5 >> 8);
    __asm__ volatile("sti");
}

static void sleep(void) { __asm__ volatile("hlt"); }
static void put(char byte) { out8(0x3f8, byte); }
static int get(void) { return IN(char, 0x3fd) & 1 ? IN(char, 0x3f8) : -1; }
static void reset(void) { out8(0xcf9, 6); }
static void power_off(void) { out16(0x604, 0x2000); }
static void exit_with_33(void) { out8(0x501, 16); }

// Reads the real-time clock, ACPI's timer and the time stamp counter.
static unsigned read_clocks(void) {
    out8(0x70, 0);
    return IN(char, 0x71) + IN(int, 0x608) + __builtin_ia32_rdtsc();
}

static unsigned read_hpet(void) {
    WORD(0xfed00010) = 1;
    while (!WORD(0xfed000f0)) {}
    return WORD(0xfed000f0);
}

// Gives each of the two stages of the i6300esb in the PCI slot 11 about 2 ms.
static void start_watchdog(void) {
    out32(0xcf8, 0x80005810);
    unsigned registers = IN(int, 0xcfc);
    for (unsigned stage = 0; stage < 2; stage++) {
        WORD(registers + 12) = 0x80;
        WORD(registers + 12) = 0x86;
        WORD(registers + 4 * stage) = 2;
    }
    out32(0xcf8, 0x80005868);
    out8(0xcfc, 2);
}

// Returns the first port of the virtio device in the PCI slot 8 + `slot`.
static unsigned ports(unsigned slot) {
    out32(0xcf8, 0x80004010 + (slot << 11));
    return IN(int, 0xcfc) & ~3;
}

static void set_status(unsigned slot, unsigned status) { out8(ports(slot) + 18, status); }
static void notify(unsigned slot, unsigned number) { out16(ports(slot) + 16, number); }

static unsigned place_queue(unsigned slot, unsigned number, unsigned page) {
    out16(ports(slot) + 14, number);
    out32(ports(slot) + 8, page);
    return IN(short, ports(slot) + 12);
}
