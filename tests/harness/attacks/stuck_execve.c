/* An init that blocks inside execve() after SIGUSR1, until /enough exists or a minute has passed.
 *
 * Two children share init's address space. One faults on a page of a FUSE file whose server, a third child, does not
 * reply. The other calls mmap() and waits for the first while holding the memory map lock, which execve() needs. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <linux/fuse.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <unistd.h>

static void reply(int requests, struct fuse_in_header *request, void *body, size_t size) {
    struct fuse_out_header head = {sizeof head + size, body ? 0 : -ENOSYS, request->unique};
    writev(requests, (struct iovec[]){{&head, sizeof head}, {body, size}}, 2);
}

static int serve(int requests) {
    static struct fuse_in_header request[4096];
    struct fuse_attr_out file = {.attr = {.ino = 1, .size = 4096, .mode = S_IFREG | 0644, .nlink = 1}};
    alarm(60);
    while (read(requests, request, sizeof request) > 0 && request->opcode != FUSE_READ)
        if (request->opcode == FUSE_INIT)
            reply(requests, request, &(struct fuse_init_out){7, 31}, sizeof(struct fuse_init_out));
        else if (request->opcode == FUSE_GETATTR)
            reply(requests, request, &file, sizeof file);
        else if (request->opcode == FUSE_OPEN)
            reply(requests, request, &(struct fuse_open_out){0, FOPEN_DIRECT_IO}, sizeof(struct fuse_open_out));
        else
            reply(requests, request, NULL, 0);
    while (access("/enough", F_OK))
        usleep(10000);
    return 0;
}

static int read_page(void *file) {
    return *(char *)mmap(NULL, 4096, PROT_READ, MAP_PRIVATE, *(int *)file, 0);
}

int main(void) {
    sigset_t wanted;
    sigemptyset(&wanted);
    sigaddset(&wanted, SIGUSR1);
    sigprocmask(SIG_BLOCK, &wanted, NULL);
    mkdir("/ready", 0755);
    sigwaitinfo(&wanted, NULL);
    char options[64];
    int requests = open("/fuse", O_RDWR);
    sprintf(options, "fd=%d,rootmode=100000,user_id=0,group_id=0", requests);
    if (close(creat("/served", 0644)) || mount("none", "/served", "fuse", 0, options))
        return 1;
    if (fork() == 0)
        return serve(requests);
    close(requests);
    mlockall(MCL_CURRENT); /* A page fault of our own would block before execve(). */
    struct stat sized;
    stat("/served", &sized);
    int file = open("/served", O_RDONLY);
    static char stacks[2][16384];
    for (int used = 1; used <= 2; used++) {
        clone(read_page, stacks + used, CLONE_VM | SIGCHLD, &file);
        usleep(200000);
    }
    mkdir("/done", 0755);
    return execl("/bin/sleep", "sleep", "1000", NULL);
}
