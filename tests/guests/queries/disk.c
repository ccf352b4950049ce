// Reads the first sector of a virtio disk into `sector`.

#define REGISTER(offset) (*(volatile unsigned *)(0x10001000L + (offset)))

struct descriptor { volatile void *address; unsigned bytes; unsigned short flags, next; };

volatile struct descriptor descriptors[4] __attribute__((aligned(16)));
volatile unsigned short available[8] __attribute__((aligned(4))), used[20] __attribute__((aligned(4)));
volatile unsigned long request[2];
volatile unsigned char sector[512], status;

void describe(int index, volatile void *address, unsigned bytes, int flags) {
    descriptors[index].address = address;
    descriptors[index].bytes = bytes;
    descriptors[index].flags = flags;
    descriptors[index].next = index + 1;
}

int main(void) {
    REGISTER(0x70) = 3;  // Status: a driver is present.
    REGISTER(0x24) = 1;  // Select the upper features, and accept VIRTIO_F_VERSION_1.
    REGISTER(0x20) = 1;
    REGISTER(0x70) = 11; // Status: the features are final.
    REGISTER(0x38) = 4;  // The size and the addresses of queue 0.
    REGISTER(0x80) = (unsigned long)descriptors;
    REGISTER(0x90) = (unsigned long)available;
    REGISTER(0xa0) = (unsigned long)used;
    REGISTER(0x44) = 1;  // The queue is ready.
    REGISTER(0x70) = 15; // Status: the driver is ready.
    sector[8] = 1; // @clear
    describe(0, request, 16, 1);
    describe(1, sector, 512, 3);
    describe(2, &status, 1, 2);
    available[1] = 1;
    REGISTER(0x50) = 0;  // Notify the device.
    while (used[1] == 0) {}
    say(sector[8] == 'i' ? "read the sector\n" : "wrong data\n");
    return 0;
}
