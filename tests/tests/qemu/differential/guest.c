// A PC guest that carries out I/O requests from its serial port. It answers each with a status and a checksum.
//
// request: operation | bus | sector, 3 bytes | number of sectors, 2 bytes | pattern

typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned u32;

enum { SECTOR = 512, SECTORS_MAX = 512, QUEUE = 256 };
enum bus { VIRTIO, IDE, SD, FLASH, NVME, FOLDER, PORT };

asm(".long 0x1badb002, 0, -0x1badb002\n.globl _start\n_start: mov $0x400000, %esp\ncall main");

static u32 data[SECTORS_MAX * SECTOR / 4] __attribute__((aligned(4096)));

static void out8(u16 port, u8 value) { asm volatile("out %0, %1" : : "a"(value), "d"(port) : "memory"); }
static void out16(u16 port, u16 value) { asm volatile("out %0, %1" : : "a"(value), "d"(port) : "memory"); }
static void out32(u16 port, u32 value) { asm volatile("out %0, %1" : : "a"(value), "d"(port) : "memory"); }
static u8 in8(u16 port) { u8 value; asm volatile("in %1, %0" : "=a"(value) : "d"(port) : "memory"); return value; }
static u32 in32(u16 port) { u32 value; asm volatile("in %1, %0" : "=a"(value) : "d"(port) : "memory"); return value; }

// Enables the PCI device with this vendor and device id, and returns its first base address.
static u32 find_pci(u32 id) {
    u32 slot = 0x80000000;
    while (out32(0xcf8, slot), in32(0xcfc) != id) slot += 0x800;
    out32(0xcf8, slot + 4), out16(0xcfc, 7);
    out32(0xcf8, slot + 0x10);
    return in32(0xcfc) & ~3;
}

static u32 virtio(u8 operation, u32 sector, u32 count) {
    static volatile struct {
        struct { const volatile void *address; u32 high, bytes; u16 flags, next; } buffers[QUEUE];
        u16 flags, available, ring[QUEUE];
        struct { u16 flags, index; u32 ring[2 * QUEUE]; } __attribute__((aligned(4096))) used;
    } queue;
    static u16 port;
    if (!port) {
        port = find_pci(0x10011af4);
        out8(port + 18, 0), out8(port + 18, 3);
        out32(port + 4, in32(port) & 0x6200); // Flush, discard and write-zeroes.
        out32(port + 8, (u32)&queue >> 12);
        out8(port + 18, 7);
    }
    u32 type = operation == 'r' ? 0 : operation == 'w' ? 1 : operation == 'f' ? 4 : operation == 'd' ? 11 : 13;
    volatile u32 header[4] = {type, 0, sector, 0}, range[4] = {sector, 0, count, 0};
    volatile u8 status = 0xff;
    queue.buffers[0] = (typeof(queue.buffers[0])){header, 0, 16, 1, type == 4 ? 2 : 1};
    queue.buffers[1] = (typeof(queue.buffers[0])){data, 0, count * SECTOR, type == 0 ? 3 : 1, 2};
    if (type > 4) queue.buffers[1].address = range, queue.buffers[1].bytes = 16;
    queue.buffers[2] = (typeof(queue.buffers[0])){&status, 0, 1, 2, 0};
    queue.available++;
    out16(port + 16, 0);
    while (queue.used.index != queue.available) in8(port + 19);
    return status;
}

static u8 wait_for_ide(void) {
    while (in8(0x1f7) & 0x80) {}
    return in8(0x1f7) & 1;
}

static u32 ide(u8 operation, u32 sector, u32 count) {
    out8(0x1f6, 0xe0);
    if (operation == 'f') return out8(0x1f7, 0xe7), wait_for_ide();
    for (u32 *word = data; count--; sector++) {
        out8(0x1f2, 1), out8(0x1f3, sector), out8(0x1f4, sector >> 8), out8(0x1f5, sector >> 16);
        out8(0x1f7, operation == 'r' ? 0x20 : 0x30);
        if (wait_for_ide()) return 1;
        for (u32 *end = word + SECTOR / 4; word < end; word++) {
            if (operation == 'r') *word = in32(0x1f0);
            else out32(0x1f0, *word);
        }
        if (wait_for_ide()) return 1;
    }
    return 0;
}

static volatile u32 *sdhci;

// Sends a command to the card. `flags` holds the kind of response, and the transfer mode in its low half.
static u32 sd_command(u32 number, u32 argument, u32 flags) {
    sdhci[12] = ~0u;
    sdhci[2] = argument;
    sdhci[3] = number << 24 | flags;
    return sdhci[4];
}

static u32 sd(u8 operation, u32 sector, u32 count) {
    enum { SHORT = 2 << 16, LONG = 1 << 16, DATA = 1 << 21, READ = 1 << 4 };
    if (!sdhci) {
        sdhci = (u32 *)find_pci(0x00071b36);
        ((volatile u8 *)sdhci)[0x2f] = 1; // Reset.
        sdhci[10] = 0x0f00, sdhci[11] = 5, sdhci[13] = ~0u; // Power, clock and status flags.
        sd_command(0, 0, 0), sd_command(8, 0x1aa, SHORT), sd_command(55, 0, SHORT), sd_command(41, 0xff8000, SHORT);
        sd_command(2, 0, LONG);
        sd_command(7, sd_command(3, 0, SHORT) & 0xffff0000, SHORT);
    }
    for (u32 *word = data; count--; sector++) {
        sdhci[1] = 1 << 16 | SECTOR;
        sd_command(operation == 'r' ? 17 : 24, sector * SECTOR, SHORT | DATA | (operation == 'r' ? READ : 0));
        while (!(sdhci[9] & 0xc00)) {}
        for (u32 *end = word + SECTOR / 4; word < end; word++) {
            if (operation == 'r') *word = sdhci[8];
            else sdhci[8] = *word;
        }
    }
    return 0;
}

// The flash has 64 KiB, and lies below a firmware of 256 KiB. A write programs only the first word of each sector.
static u32 flash(u8 operation, u32 sector, u32 count) {
    volatile u8 *cells = (u8 *)0xfffb0000 + sector * SECTOR;
    for (u32 at = 0; at < count * SECTOR; at++) {
        if (operation == 'r') ((u8 *)data)[at] = cells[at];
        else if (at % SECTOR < 4) cells[at] = 0x10, cells[at] = ((u8 *)data)[at], cells[at] = 0xff;
    }
    return 0;
}

// Runs a command on one of the two pairs of queues, which have four entries each.
static u32 nvme_command(volatile u32 *registers, int pair, const u32 *command) {
    static volatile u32 queues[4][1024] __attribute__((aligned(4096)));
    static u32 sent[2];
    if (!sent[0]) {
        registers[5] = 0;
        registers[9] = 0x30003, registers[10] = (u32)queues[0], registers[12] = (u32)queues[1];
        registers[5] = 0x460001;
    }
    u32 slot = sent[pair] % 4, phase = ~(sent[pair]++ / 4) & 1;
    for (int at = 0; at < 16; at++) queues[2 * pair][16 * slot + at] = command[at];
    if (!pair) queues[0][16 * slot + 6] = (u32)queues[command[0] == 5 ? 3 : 2];
    registers[1024 + 2 * pair] = (slot + 1) % 4;
    while ((queues[2 * pair + 1][4 * slot + 3] >> 16 & 1) != phase) in8(0x80);
    registers[1025 + 2 * pair] = (slot + 1) % 4;
    return queues[2 * pair + 1][4 * slot + 3] >> 17;
}

// A request has at most two pages.
static u32 nvme(u8 operation, u32 sector, u32 count) {
    static volatile u32 *registers;
    if (!registers) {
        registers = (u32 *)(find_pci(0x00101b36) & ~15);
        nvme_command(registers, 0, (u32[16]){5, [10] = 0x30001, 1});
        nvme_command(registers, 0, (u32[16]){1, [10] = 0x30001, 0x10001});
    }
    u32 code = operation == 'r' ? 2 : operation == 'w' ? 1 : 0;
    u32 command[16] = {code, 1, [6] = (u32)data, 0, (u32)data + 4096, 0, sector, 0, code ? count - 1 : 0};
    return nvme_command(registers, 1, command);
}

// The first queue of a 9p or serial device.
struct small_queue {
    struct buffer { const volatile void *address; u32 high, bytes; u16 flags, next; } buffers[128];
    u16 flags, available, ring[128], port;
    struct { u16 flags, index; u32 ring[128][2]; } __attribute__((aligned(4096))) used;
};

// Offers the chain of buffers that starts at the first, and returns the number of bytes that the device wrote.
static u32 transfer(volatile struct small_queue *queue, u32 id) {
    if (!queue->port) {
        u16 port = queue->port = find_pci(id);
        out8(port + 18, 0), out8(port + 18, 3), out32(port + 8, (u32)queue >> 12), out8(port + 18, 7);
    }
    queue->available++;
    out16(queue->port + 16, 0);
    while (queue->used.index != queue->available) in8(queue->port + 19);
    return queue->used.ring[(u16)(queue->available - 1) % 128][1];
}

// Sends a 9p message, and returns its error number. `extra` bytes of `data` follow the request, or else the reply.
static u32 message(u8 type, const void *fields, u32 bytes, u32 extra) {
    static volatile struct small_queue queue;
    static volatile u8 reply[64];
    int is_write = type == 118;
    volatile struct __attribute__((packed)) { u32 bytes; u8 type; u16 tag; } head = {7 + bytes + is_write * extra, type};
    queue.buffers[0] = (struct buffer){&head, 0, 7, 1, 1};
    queue.buffers[1] = (struct buffer){fields, 0, bytes, 1, is_write ? 3 : 2};
    queue.buffers[2] = (struct buffer){reply, 0, extra ? 11 : sizeof reply, extra && !is_write ? 3 : 2, 3};
    queue.buffers[3] = (struct buffer){data, 0, extra, is_write ? 1 : 2, 2};
    transfer(&queue, 0x10091af4);
    return reply[4] == 7 ? reply[7] : 0;
}

// Reads and writes the file `shared`. The operations `c` and `u` create and unlink a file that is named after `sector`.
static u32 folder(u8 operation, u32 sector, u32 count) {
    static int is_open;
    if (!is_open++) {
        message(100, "\0\0\x08\0\x08\0" "9P2000.L", 14, 0);
        message(104, (u32[]){0, ~0u, 0, 0}, 16, 0);
        message(110, "\0\0\0\0\1\0\0\0\1\0\6\0shared", 18, 0);
        if (message(12, (u32[]){1, 2}, 8, 0)) message(12, (u32[]){1, 0}, 8, 0);
    }
    u32 name = 2 | 'f' << 16 | ('a' + sector % 26) << 24, bytes = count * SECTOR;
    if (operation == 'u') return message(76, (u32[]){0, name, 0}, 12, 0);
    if (operation != 'c') return message(operation == 'r' ? 116 : 118, (u32[]){1, sector * SECTOR, 0, bytes}, 16, bytes);
    message(110, (u32[]){0, 2, 0}, 10, 0);
    u32 error = message(14, (u32[]){2, name, 0x41, 0644, 0}, 20, 0);
    message(120, (u32[]){2}, 4, 0);
    return error;
}

// Receives from a virtio console, through one buffer of `sector` bytes at a time.
static u32 port(u8 operation, u32 sector, u32 count) {
    static volatile struct small_queue queue;
    for (u32 at = 0, end = count * SECTOR; at < end; at += transfer(&queue, 0x10031af4))
        queue.buffers[0] = (struct buffer){(u8 *)data + at, 0, end - at < sector ? end - at : sector, 2, 0};
    return 0;
}

static u32 receive(int bytes) {
    u32 value = 0;
    for (int at = 0; at < bytes; at++) {
        while (!(in8(0x3fd) & 1)) {}
        value |= in8(0x3f8) << 8 * at;
    }
    return value;
}

static void send(u32 value) {
    for (int at = 0; at < 4; at++) {
        while (!(in8(0x3fd) & 0x20)) {}
        out8(0x3f8, value >> 8 * at);
    }
}

void main(void) {
    static u32 (*const drivers[])(u8, u32, u32) = {virtio, ide, sd, flash, nvme, folder, port};
    send(0), send(0);
    for (;;) {
        u8 operation = receive(1), bus = receive(1);
        u32 sector = receive(3), count = receive(2), pattern = receive(1), sum = 0;
        if (operation == 'X') out8(0xf4, 0x10);
        if (operation == 'P') out16(0x604, 0x2000);
        if (operation == 'R') out8(0x64, 0xfe);
        while (operation < 'a') asm volatile("hlt");
        for (u32 at = 0; at < count * SECTOR / 4; at++) data[at] = pattern ? (sector * 128 + at) << 8 | pattern : 0;
        send(drivers[bus](operation, sector, count));
        for (u32 at = 0; at < count * SECTOR / 4; at++) sum = sum * 31 + data[at];
        send(sum);
    }
}
