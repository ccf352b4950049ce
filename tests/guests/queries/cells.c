// Writes to pseudorandom cells. Every write changes its cell, because gdb ignores those that do not.

volatile unsigned long cells[256], milestones[50];

int main(void) {
    unsigned long random = 1, serial = 0;
    for (int cell = 0; cell < 256; cell++) cells[cell] = ++serial;
    for (int milestone = 0; milestone < 50; milestone++) {
        milestones[milestone] = 1;
        for (int write = 0; write < 100; write++) {
            random = random * 6364136223846793005 + 1442695040888963407;
            cells[random >> 56] = ++serial;
        }
        SPIN(42000);
    }
    return 0;
}
