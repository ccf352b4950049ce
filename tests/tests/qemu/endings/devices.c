// A PC's kernel whose knobs change only what leaves the machine, or when a timer is due; see endings.rs.

asm(".text; .long 0x1badb002, 0, -0x1badb002; .global _start; _start: mov $0x90000, %esp; call main; 1: hlt; jmp 1b");

#define AT(type, address) (*(volatile type *)(address))
#define OUT(type, port, value) asm volatile("out %0, %1" ::"a"((type)(value)), "d"((short)(port)) : "memory")
#define IN(type, port) ({ type v; asm volatile("in %1, %0" : "=a"(v) : "d"((short)(port)) : "memory"); v; })
#define APIC(offset) AT(unsigned, 0xfee00000 + offset)

enum { UNUSED = 5, PACKET, DISK_DATA, DISCARD, FLUSH, FLASH, FOLDER, TIMER, IDLE_TIMER, RTC, DUE_TIMER };
enum { KNOBS = 0x300005, HEAD = 0x400000, DATA = 0x410000, STATUS = 0x420000, FLASH_START = 0xfffa0000 };
enum { READ = 0, WRITE = 1, FLUSH_REQUEST = 4, DISCARD_REQUEST = 11, HAS_NEXT = 1, IS_FILLED = 2 };

struct queue { int port, ring, size, sent; } disk, folder;

static int take(int knob) {
    int value = AT(char, KNOBS + knob);
    AT(char, KNOBS + knob) = 0;
    return value;
}

static int enable(int slot) {
    OUT(int, 0xcf8, 0x80000004 | slot << 11);
    OUT(short, 0xcfc, 7);
    OUT(int, 0xcf8, 0x80000010 | slot << 11);
    return IN(int, 0xcfc) & ~3;
}

static struct queue start(int slot, int ring) {
    int port = enable(slot);
    OUT(char, port + 18, 0);
    OUT(char, port + 18, 3);
    OUT(int, port + 4, 0x200); // The write cache.
    OUT(short, port + 14, 0);
    OUT(int, port + 8, ring >> 12);
    OUT(char, port + 18, 7);
    return (struct queue){port, ring, IN(short, port + 12)};
}

static void describe(struct queue *queue, int index, int address, int bytes, int flags) {
    int entry = queue->ring + 16 * index;
    AT(int, entry) = address;
    AT(int, entry + 8) = bytes;
    AT(int, entry + 12) = (index + 1) << 16 | flags;
}

static void submit(struct queue *queue) {
    AT(short, queue->ring + 16 * queue->size + 2) = ++queue->sent;
    OUT(short, queue->port + 16, 0);
}

static int is_busy(struct queue *queue) {
    return AT(short, queue->ring + (18 * queue->size + 4 + 4095 & ~4095) + 2) != queue->sent;
}

static void request(int type, int bytes, int flags) {
    AT(int, HEAD) = type;
    AT(int, HEAD + 8) = 1;
    describe(&disk, 0, HEAD, 16, HAS_NEXT);
    describe(&disk, 1, DATA, bytes, HAS_NEXT | flags);
    describe(&disk, 2, STATUS, 1, IS_FILLED);
    submit(&disk);
}

static void use_disk(void) {
    disk = start(5, 0x200000);
    // A replay matches only if neither request sees the buffer at a moment that the host chooses.
    request(WRITE, 65536, 0);
    while (is_busy(&disk)) AT(int, DATA + 65532) += 1;
    AT(int, DATA + 65532) = -1;
    request(READ, 65536, IS_FILLED);
    while (is_busy(&disk)) AT(int, STATUS + 4) += AT(int, DATA + 65532);

    AT(char, DATA + 300) = take(DISK_DATA);
    for (request(WRITE, 512, 0); is_busy(&disk);) {}
    AT(char, DATA + 300) = 0;
    for (request(WRITE, 512, 0); is_busy(&disk);) {}
    for (request(FLUSH_REQUEST - FLUSH_REQUEST * take(FLUSH), 512, IS_FILLED); is_busy(&disk);) {}
    AT(int, DATA) = 256 + 128 * take(DISCARD);
    AT(int, DATA + 8) = 128;
    for (request(DISCARD_REQUEST, 16, 0); is_busy(&disk);) {}
    AT(int, DATA) = AT(int, DATA + 8) = 0;
}

static void use_flash(void) {
    AT(char, FLASH_START) = 0x40;
    AT(char, FLASH_START) = take(FLASH);
    AT(char, FLASH_START) = 0x40;
    AT(char, FLASH_START) = 0;
    AT(char, FLASH_START) = 0xff;
}

static void use_folder(void) {
    folder = start(6, 0x210000);
    AT(int, DATA) = 200;
    AT(char, DATA + 4) = 118; // Twrite
    AT(char, DATA + 150) = take(FOLDER);
    describe(&folder, 0, DATA, 200, HAS_NEXT);
    describe(&folder, 1, STATUS + 64, 256, IS_FILLED);
    for (submit(&folder); is_busy(&folder);) {}
    AT(int, DATA) = AT(char, DATA + 4) = AT(char, DATA + 150) = 0;
}

static void use_card(void) {
    int port = enable(7);
    AT(char, DATA + 41) = take(PACKET);
    OUT(char, port + 0x37, 4);
    OUT(int, port + 0x20, DATA);
    OUT(int, port + 0x10, 60);
    AT(char, DATA + 41) = 0;
}

// Sleeps until the APIC's timer has counted `ticks` of 128 ns.
static void sleep(int ticks) {
    static struct { short offset, segment, flags, high; } gates[65];
    static struct __attribute__((packed)) { short limit; void *base; } table = {sizeof gates - 1, gates};
    extern char woken[];
    gates[64] = (typeof(gates[0])){(int)woken, 8, 0x8e00, (int)woken >> 16};
    APIC(0x380) = ticks;
    asm volatile("lidt %0; sti; 1: hlt; jmp 1b; woken: add $12, %%esp" ::"m"(table) : "memory");
    APIC(0xb0) = 0;
}

static void set_rtc(int index, int value) {
    OUT(char, 0x70, index);
    OUT(char, 0x71, value);
}

static void write_watchdog(int base, int offset, int value) {
    AT(short, base + 12) = 0x80;
    AT(short, base + 12) = 0x86;
    if (offset == 12) AT(short, base + offset) = value;
    else AT(int, base + offset) = value;
}

static void use_timers(void) {
    OUT(char, 0x21, 0xff);
    APIC(0xf0) = 0x1ff;
    APIC(0x320) = 64;
    // Without its divider, the timer is due during the loop, and the guest sets it again afterwards.
    APIC(0x3e0) = 0xa + take(TIMER);
    APIC(0x380) = 100000;
    for (int i = 0; i < 50000; i++) asm volatile("");
    APIC(0x380) = 0;
    APIC(0x3e0) = 0xa;

    // A watchdog with a count of zero is due at once. Its first stage does nothing, and a reload starts it again.
    OUT(int, 0xcf8, 0x80004810);
    int watchdog = IN(int, 0xcfc) & ~15;
    OUT(int, 0xcf8, 0x80004860);
    OUT(short, 0xcfc, 0x23);
    write_watchdog(watchdog, 4, 0xfffff);
    write_watchdog(watchdog, 0, 1000 - 1000 * take(DUE_TIMER));
    OUT(int, 0xcf8, 0x80004868);
    OUT(char, 0xcfc, 2);
    write_watchdog(watchdog, 0, 1000);
    write_watchdog(watchdog, 12, 0x100);

    set_rtc(0xa, 0x28 - take(RTC));
    set_rtc(0xb, 0x42);
    sleep(100000 - 50000 * take(IDLE_TIMER));
    set_rtc(0xb, 2);
    set_rtc(0xa, 0x26);
    APIC(0x380) = 0;
}

void main(void) {
    take(UNUSED);
    asm volatile("fldpi; fsqrt; fstpl 0x500000");
    use_disk();
    use_flash();
    use_folder();
    use_card();
    use_timers();
    OUT(short, 0x604, 0x2000);
}
