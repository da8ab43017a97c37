/* Run a command, and its descendants, with a slow loopback and slow fsyncs.

       delays PACKET_US FSYNC_US COMMAND...

   The command gets a network namespace, whose packets to 127.0.0.1 pass through a tun device and
   this process. A seccomp filter holds each fsync and fdatasync, and then lets it proceed. Both
   work for any program, without netem and without a change to its settings.

   Needs root, iproute2 and Linux 5.19. Exits with the command's code. */

#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/if_tun.h>
#include <linux/seccomp.h>
#include <net/if.h>
#include <poll.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { MTU = 9000, EVENTS_MAX = 1024, US_PER_S = 1000000 };

/* Packets that programs send match the first rule, and those that return from the device do not. */
static const char ROUTING[] =
    "set -e\n"
    "ip link set lo up\n"
    "ip link set slow mtu 9000 up\n"
    "cd /proc/sys/net/ipv4/conf\n"
    "echo 1 > slow/route_localnet\n"
    "echo 1 > slow/accept_local\n"
    "echo 0 > slow/rp_filter\n"
    "echo 0 > all/rp_filter\n"
    "ip route add 127.0.0.1 dev slow src 127.0.0.1 table 1\n"
    "ip rule add priority 1 iif lo lookup 1\n"
    "ip rule add priority 2 lookup local\n"
    "ip rule delete priority 0\n";

/* A packet or a system call that is being held. */
struct event {
    int64_t due_us;
    uint64_t call_id;
    ssize_t packet_bytes;
    char packet[MTU];
};

/* A delay line releases each event `delay_us` after it has received it from `fd`. */
struct line {
    int fd;
    int64_t delay_us;
    bool (*receive)(int fd, struct event *event);
    void (*release)(int fd, const struct event *event);
};

static int64_t clock_us(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return (int64_t)time.tv_sec * US_PER_S + time.tv_nsec / 1000;
}

static void *run_line(void *argument) {
    const struct line *line = argument;
    struct event *ring = calloc(EVENTS_MAX, sizeof *ring);
    if (!ring) err(1, "cannot allocate a delay line");
    prctl(PR_SET_TIMERSLACK, 1);

    uint64_t received = 0, released = 0;
    while (true) {
        const struct event *oldest = &ring[released % EVENTS_MAX];
        int64_t wait_us = received > released ? oldest->due_us - clock_us() : US_PER_S;
        if (wait_us <= 0) {
            line->release(line->fd, oldest);
            released++;
            continue;
        }
        bool is_full = received - released == EVENTS_MAX;
        struct pollfd source = {.fd = is_full ? -1 : line->fd, .events = POLLIN};
        struct timespec timeout = {wait_us / US_PER_S, wait_us % US_PER_S * 1000};
        struct event *newest = &ring[received % EVENTS_MAX];
        if (ppoll(&source, 1, &timeout, NULL) > 0 && line->receive(line->fd, newest)) {
            newest->due_us = clock_us() + line->delay_us;
            received++;
        }
    }
    return NULL;
}

static void start_line(struct line *line) {
    pthread_t thread;
    if (pthread_create(&thread, NULL, run_line, line) != 0) errx(1, "cannot start a thread");
}

static int intercept_packets(void) {
    if (unshare(CLONE_NEWNET) < 0) err(1, "cannot create a network namespace, which needs root");
    struct ifreq device = {.ifr_name = "slow", .ifr_flags = IFF_TUN | IFF_NO_PI};
    int fd = open("/dev/net/tun", O_RDWR | O_CLOEXEC);
    if (fd < 0 || ioctl(fd, TUNSETIFF, &device) < 0) err(1, "cannot create a tun device");
    if (system(ROUTING) != 0) errx(1, "cannot route loopback through the tun device");
    return fd;
}

static bool receive_packet(int fd, struct event *event) {
    event->packet_bytes = read(fd, event->packet, MTU);
    return event->packet_bytes > 0;
}

static void release_packet(int fd, const struct event *event) {
    if (write(fd, event->packet, event->packet_bytes) < 0) warn("dropped a packet");
}

static int intercept_fsyncs(void) {
    struct sock_filter instructions[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fdatasync, 1, 0),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, SYS_fsync, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog filter = {sizeof instructions / sizeof *instructions, instructions};
    /* Without the second flag, each signal of Go's scheduler would restart the delay. */
    int fd = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER,
                     SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV,
                     &filter);
    if (fd < 0) err(1, "cannot install a seccomp filter, which needs Linux 5.19");
    return fd;
}

static bool receive_fsync(int fd, struct event *event) {
    struct seccomp_notif notification = {0};
    if (ioctl(fd, SECCOMP_IOCTL_NOTIF_RECV, &notification) < 0) return false;
    event->call_id = notification.id;
    return true;
}

static void release_fsync(int fd, const struct event *event) {
    struct seccomp_notif_resp response = {
        .id = event->call_id,
        .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE,
    };
    ioctl(fd, SECCOMP_IOCTL_NOTIF_SEND, &response); /* fails if the caller has been killed */
}

int main(int argc, char **argv) {
    if (argc < 4) errx(2, "usage: delays PACKET_US FSYNC_US COMMAND...");
    static struct line packets, fsyncs;
    packets = (struct line){intercept_packets(), atoll(argv[1]), receive_packet, release_packet};
    fsyncs = (struct line){intercept_fsyncs(), atoll(argv[2]), receive_fsync, release_fsync};

    pid_t command = fork();
    if (command < 0) err(1, "cannot fork");
    if (command == 0) {
        execvp(argv[3], &argv[3]);
        err(127, "cannot run %s", argv[3]);
    }
    signal(SIGINT, SIG_IGN); /* the command needs both lines while it cleans up */
    start_line(&packets);
    start_line(&fsyncs);

    int status;
    if (waitpid(command, &status, 0) < 0) err(1, "cannot wait for %s", argv[3]);
    return WIFEXITED(status) ? WEXITSTATUS(status) : 128 + WTERMSIG(status);
}
