// Writes `counter` 200,000 times, at equal distances.

volatile int counter;

int main(void) {
    for (int value = 0; value < 200000; value++) {
        counter = value;
        SPIN(100);
    }
    return 0;
}
