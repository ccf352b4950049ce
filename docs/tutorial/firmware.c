/*
 * Example firmware for docs/tutorial.md. It contains a deliberate bug.
 *
 * The firmware asks for a sensor number, prints that sensor's value, and then
 * runs a RAM test. It exits with 0 if the test passes and with 1 if it fails.
 */

#include <stdint.h>

/* Device registers of the RISC-V `virt` board. */
#define UART_DATA   (*(volatile uint8_t *)0x10000000)
#define UART_STATUS (*(volatile uint8_t *)0x10000005)
#define MTIMECMP    (*(volatile uint64_t *)0x02004000)
#define MTIME       (*(volatile uint64_t *)0x0200bff8)
#define FINISHER    (*(volatile uint32_t *)0x00100000)

#define UART_DATA_READY  0x01
#define MIE_TIMER        0x80
#define MSTATUS_MIE      0x08
#define TICKS_PER_MS     10000
#define SENSOR_COUNT     4
#define TEST_WORDS       64
#define TEST_PASSES      2000
#define TEST_PATTERN     0xa5a5a5a5

/* Console */

static void print(const char *text)
{
    while (*text)
        UART_DATA = *text++;
}

static void print_hex(uint32_t value)
{
    print("0x");
    for (int shift = 28; shift >= 0; shift -= 4)
        UART_DATA = "0123456789abcdef"[(value >> shift) & 15];
}

static char read_char(void)
{
    while (!(UART_STATUS & UART_DATA_READY))
        ;
    return UART_DATA;
}

/* One-shot timer */

struct timer {
    volatile uint32_t expired;
};

static struct timer *active_timer;

static void timer_start(struct timer *timer, uint64_t ms)
{
    active_timer = timer;
    MTIMECMP = MTIME + ms * TICKS_PER_MS;
}

static void timer_stop(void)
{
    MTIMECMP = UINT64_MAX;
}

__attribute__((interrupt("machine"), aligned(4)))
static void timer_interrupt(void)
{
    active_timer->expired = 1;
    timer_stop();
}

/* Sensors */

/* Stands in for real hardware: a sensor has a value at every hundredth poll. */
static int poll_sensor(unsigned sensor)
{
    static unsigned polls;
    return ++polls % 100 == 0 ? 0x100 + (int)sensor : -1;
}

/* Returns the sensor's value, or -1 if there is none within 5 ms. */
static int read_sensor(unsigned sensor)
{
    struct timer timeout = {0};
    int value = -1;

    timer_start(&timeout, 5);
    if (sensor >= SENSOR_COUNT)
        return -1;
    while (value < 0 && !timeout.expired)
        value = poll_sensor(sensor);
    timer_stop();
    return value;
}

static void show_sensor(unsigned sensor)
{
    int value = read_sensor(sensor);

    if (value < 0)
        print("no value");
    else
        print_hex(value);
    print("\n");
}

/* RAM test */

static int ram_test(void)
{
    volatile uint32_t words[TEST_WORDS];

    for (int i = 0; i < TEST_WORDS; i++)
        words[i] = TEST_PATTERN;
    for (int pass = 0; pass < TEST_PASSES; pass++) {
        for (int i = 0; i < TEST_WORDS; i++) {
            if (words[i] != TEST_PATTERN) {
                print("RAM test FAILED\n");
                return 1;
            }
        }
    }
    print("RAM test passed\n");
    return 0;
}

/* Startup */

int main(void)
{
    timer_stop();
    __asm__ volatile("csrw mtvec, %0" : : "r"(timer_interrupt));
    __asm__ volatile("csrs mie, %0" : : "r"(MIE_TIMER));
    __asm__ volatile("csrs mstatus, %0" : : "r"(MSTATUS_MIE));

    print("sensor> ");
    show_sensor(read_char() - '0');

    /* Power off. 0x5555 means success, and 0x3333 means failure with the exit code in the upper half. */
    FINISHER = ram_test() == 0 ? 0x5555 : (1 << 16) | 0x3333;
    return 0;
}

/* The entry point puts the stack 1 MiB above the start of RAM. */
__asm__(".globl _start\n"
        "_start: li sp, 0x80100000\n"
        "        call main\n"
        "1:      j 1b\n");
