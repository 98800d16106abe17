/* Simulates a slow disk: fsync(2) and fdatasync(2) take as many milliseconds as the file DELAY contains. /etc/ld.so.preload loads
 * this library into every program. */
#include <fcntl.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static void delay(void) {
    char text[16] = "";
    int file = open(DELAY, O_RDONLY | O_CLOEXEC);
    if (file < 0)
        return;
    if (read(file, text, sizeof text - 1) > 0) {
        long milliseconds = atol(text);
        struct timespec remaining = {milliseconds / 1000, milliseconds % 1000 * 1000000};
        while (nanosleep(&remaining, &remaining) != 0)
            ;
    }
    close(file);
}

int fsync(int file) {
    delay();
    return syscall(SYS_fsync, file);
}

int fdatasync(int file) {
    delay();
    return syscall(SYS_fdatasync, file);
}
