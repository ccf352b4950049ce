/* Hart 0 publishes a device before it has filled in the device's fields, and hart 1 uses the device. */
#include "board.h"

static struct device {
    volatile int clock_hz, divisor;
} serial;
static struct device *volatile console;
static volatile int baud_rate;

int main(int hart) {
    if (hart == 0) {
        compute(200);
#ifndef FIXED
        console = &serial;
#endif
        serial.divisor = 16;
        serial.clock_hz = 1843200;
#ifdef FIXED
        __atomic_store_n(&console, &serial, __ATOMIC_RELEASE);
#endif
    } else {
        struct device *device;
        while (!(device = __atomic_load_n(&console, __ATOMIC_ACQUIRE))) {}
        baud_rate = device->divisor ? device->clock_hz / device->divisor : 0;
    }
    join(hart);
    return baud_rate != 115200;
}
