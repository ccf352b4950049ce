// Polling drivers for a legacy virtio disk, network card and entropy source, which are in the board's first three slots.

enum { DISK_SLOT, NETWORK_SLOT, ENTROPY_SLOT };
enum { HAS_NEXT = 1, IS_WRITTEN = 2 };
enum { STATUS_FOUND = 3, STATUS_READY = 7 };

struct descriptor {
    unsigned long long address;
    unsigned bytes;
    unsigned short flags, next;
};

// A queue has at most one request, which starts at the first descriptor.
static struct queue {
    volatile struct descriptor memory[768];
    volatile unsigned short *available, *used;
    unsigned slot, number;
} __attribute__((aligned(4096))) disk, received, sent, entropy;

#ifdef VIRTIO_MMIO
static void set_status(unsigned slot, unsigned status) {
    WORD(VIRTIO_MMIO(slot) + 0x70) = status;
}

static unsigned place_queue(unsigned slot, unsigned number, unsigned page) {
    WORD(VIRTIO_MMIO(slot) + 0x28) = 4096;
    WORD(VIRTIO_MMIO(slot) + 0x30) = number;
    WORD(VIRTIO_MMIO(slot) + 0x38) = 8;
    WORD(VIRTIO_MMIO(slot) + 0x40) = page;
    return 8;
}

static void notify(unsigned slot, unsigned number) {
    WORD(VIRTIO_MMIO(slot) + 0x50) = number;
}
#endif

static void start_queue(struct queue *queue, unsigned slot, unsigned number) {
    if (number == 0) set_status(slot, 0);
    set_status(slot, STATUS_FOUND);
    unsigned size = place_queue(slot, number, (unsigned long)queue >> 12);
    queue->available = (volatile unsigned short *)&queue->memory[size];
    queue->used = (volatile unsigned short *)(((unsigned long)&queue->available[2 + size] + 4095) & ~4095ul);
    queue->slot = slot;
    queue->number = number;
    set_status(slot, STATUS_READY);
}

static void submit(struct queue *queue, const volatile void *request, unsigned request_bytes, volatile void *reply, unsigned reply_bytes) {
    volatile struct descriptor *next = queue->memory;
    if (request) *next++ = (struct descriptor){(unsigned long)request, request_bytes, reply ? HAS_NEXT : 0, 1};
    if (reply) *next = (struct descriptor){(unsigned long)reply, reply_bytes, IS_WRITTEN, 0};
    queue->available[1]++;
    notify(queue->slot, queue->number);
}

static void complete(struct queue *queue) {
    while (queue->used[1] != queue->available[1]) wait();
}

static void start_devices(void) {
    if (activities & DISK) start_queue(&disk, DISK_SLOT, 0);
    if (activities & NETWORK) start_queue(&received, NETWORK_SLOT, 0);
    if (activities & NETWORK) start_queue(&sent, NETWORK_SLOT, 1);
    if (activities & ENTROPY) start_queue(&entropy, ENTROPY_SLOT, 0);
}

// Waits for the previous requests, and leaves new ones in flight, so that pauses, resets and endings meet them.
static void use_devices(void) {
    if (activities & DISK) {
        // Takes turns to write a sector and to read it back.
        static volatile struct { unsigned is_write, unused, sector[2], data[128]; } request;
        static volatile unsigned reply[129];
        complete(&disk);
        while (!request.is_write && reply[0] != request.data[0]) sleep();
        if (request.is_write ^= 1) {
            request.sector[0] = 1 + hash % 1024;
            request.data[0] = hash;
            submit(&disk, &request, sizeof request, reply, 1);
        } else {
            submit(&disk, &request, 16, reply, 513);
        }
    }
    if (activities & NETWORK) {
        // An ARP request for QEMU's gateway, after virtio's header.
        static const unsigned char packet[70] = {
            [10] = 255, 255, 255, 255, 255, 255, 0x52, 0x54, 0, 0x12, 0x34, 0x56, 8, 6, 0, 1, 8, 0, 6, 4, 0, 1,
            0x52, 0x54, 0, 0x12, 0x34, 0x56, 10, 0, 2, 15, [48] = 10, 0, 2, 2,
        };
        static volatile unsigned reply[512];
        complete(&sent);
        // Every other reply has to wait for its buffer.
        if (sent.available[1] % 2) submit(&received, 0, 0, reply, sizeof reply);
        complete(&received);
        observe(reply[4]);
        if (sent.available[1] % 2) submit(&received, 0, 0, reply, sizeof reply);
        submit(&sent, packet, sizeof packet, 0, 0);
    }
    if (activities & ENTROPY) {
        static volatile unsigned reply;
        complete(&entropy);
        observe(reply);
        submit(&entropy, 0, 0, &reply, sizeof reply);
    }
}
