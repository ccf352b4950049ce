// A multiboot guest with a legacy virtio disk in PCI slot 4, and a network card in slot 5. Round N sends an ARP request
// from 10.0.2.(15 + N), writes the reply to sector N, and prints "round N".

typedef unsigned char u8;
typedef unsigned short u16;
typedef unsigned u32;

enum { ROUNDS = 8, NEXT = 1, WRITE = 2, NET_HEADER = 10 };

struct descriptor { u32 address, high, length; u16 flags, next; };
struct queue { u16 port, index, size; volatile u8 *memory; };

__attribute__((aligned(4096))) static u8 rings[3][16384];
__attribute__((aligned(16), used)) static u8 stack[4096];

__asm__(".section .multiboot, \"a\"; .long 0x1badb002, 0, -0x1badb002\n"
        ".text; .globl _start; _start: mov $stack + 4096, %esp; call run");

static void outb(u16 port, u8 value) { __asm__ volatile("out %0, %1" : : "a"(value), "d"(port) : "memory"); }
static void outw(u16 port, u16 value) { __asm__ volatile("out %0, %1" : : "a"(value), "d"(port) : "memory"); }
static void outl(u16 port, u32 value) { __asm__ volatile("out %0, %1" : : "a"(value), "d"(port) : "memory"); }
static u16 inw(u16 port) { u16 value; __asm__ volatile("in %1, %0" : "=a"(value) : "d"(port)); return value; }

static void print(const char *text) { while (*text) outb(0x3f8, *text++); }

// Enables and resets the device in a slot, and returns its first port.
static u16 open_device(u32 slot) {
    outl(0xcf8, 0x80000004 | slot << 11);
    outw(0xcfc, 7);
    outl(0xcf8, 0x80000010 | slot << 11);
    u16 port = inw(0xcfc) & ~3;
    outb(port + 18, 0);
    outb(port + 18, 3);
    outl(port + 4, 0);
    return port;
}

static struct queue open_queue(u16 port, u16 index, u8 *memory) {
    outw(port + 14, index);
    outl(port + 8, (u32)memory >> 12);
    return (struct queue){ port, index, inw(port + 12), memory };
}

static volatile u16 *available(struct queue *queue) { return (volatile u16 *)(queue->memory + 16 * queue->size) + 1; }

static void describe(struct queue *queue, u16 index, void *buffer, u32 length, u16 flags) {
    ((volatile struct descriptor *)queue->memory)[index] = (struct descriptor){ (u32)buffer, 0, length, flags, index + 1 };
}

// Every entry of the available ring is 0, so each request starts at descriptor 0.
static void submit(struct queue *queue) {
    ++*available(queue);
    outw(queue->port + 16, queue->index);
}

static void wait(struct queue *queue) {
    volatile u16 *used = (volatile u16 *)(queue->memory + ((18 * queue->size + 6 + 4095) & ~4095)) + 1;
    while (*used != *available(queue)) __asm__ volatile("" : : : "memory");
}

static u8 request[NET_HEADER + 60] = {
    [NET_HEADER] = 255, 255, 255, 255, 255, 255, 0x52, 0x54, 0, 0x12, 0x34, 0x56, 8, 6,
    0, 1, 8, 0, 6, 4, 0, 1, 0x52, 0x54, 0, 0x12, 0x34, 0x56, 10, 0, 2, 15, 0, 0, 0, 0, 0, 0, 10, 0, 2, 2,
};
static u8 reply[2048], status;
static struct { u32 type, priority, sector, high; } command = { .type = 1 };

void run(void) {
    u16 disk = open_device(4), card = open_device(5);
    struct queue writes = open_queue(disk, 0, rings[0]);
    struct queue received = open_queue(card, 0, rings[1]);
    struct queue sent = open_queue(card, 1, rings[2]);
    outb(disk + 18, 7);
    outb(card + 18, 7);
    describe(&received, 0, reply, sizeof reply, WRITE);
    describe(&sent, 0, request, sizeof request, 0);
    describe(&writes, 0, &command, sizeof command, NEXT);
    describe(&writes, 1, reply + NET_HEADER, 512, NEXT);
    describe(&writes, 2, &status, 1, WRITE);
    for (u32 round = 0; round < ROUNDS; round++) {
        request[NET_HEADER + 31] = 15 + round;
        submit(&received);
        submit(&sent);
        wait(&sent);
        wait(&received);
        command.sector = round;
        submit(&writes);
        wait(&writes);
        print(status ? "failed " : "round ");
        outb(0x3f8, '0' + round);
        print("\n");
        for (volatile u32 i = 0; i < 2000000; i++) {}
    }
    outw(0x604, 0x2000);
    for (;;) __asm__("hlt");
}
