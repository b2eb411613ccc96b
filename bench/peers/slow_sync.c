/* Preloaded (LD_PRELOAD) into a server, so that each sync takes DELAY_MS longer, as on a network
   disk. Only the calling thread waits, and it uses no CPU time meanwhile. */

#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int delayed(long call, int descriptor) {
    struct timespec left = {0, DELAY_MS * 1000000L};
    while (nanosleep(&left, &left) != 0 && errno == EINTR) {
    }
    return syscall(call, descriptor);
}

int fsync(int descriptor) { return delayed(SYS_fsync, descriptor); }

int fdatasync(int descriptor) { return delayed(SYS_fdatasync, descriptor); }
