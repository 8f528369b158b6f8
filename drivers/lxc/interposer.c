/*
 * Wrappers around libc functions that liblxc calls where it offers no hook.
 *
 * The daemon preloads this library (LD_PRELOAD, see ld.so(8)) into the spawner, the only process that loads liblxc.
 * Container monitors are forks of the spawner and inherit the wrappers; executed programs do not.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdbool.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

/* liblxc starts with no open descriptors and opens at most four per cgroup hierarchy. */
#define DESCRIPTOR_LIMIT 256

static __typeof__(execve) *libc_execve;
static __typeof__(execvpe) *libc_execvpe;
static __typeof__(accept4) *libc_accept4;
static __typeof__(connect) *libc_connect;

static bool guard_exec;

/* Resolve at load time: the exec wrappers run inside the container's root, where the dynamic linker must not run. */
__attribute__((constructor)) static void resolve_libc_functions(void)
{
    libc_execve = dlsym(RTLD_NEXT, "execve");
    libc_execvpe = dlsym(RTLD_NEXT, "execvpe");
    libc_accept4 = dlsym(RTLD_NEXT, "accept4");
    libc_connect = dlsym(RTLD_NEXT, "connect");
}

/* Close all directory descriptors before each exec in this process and its forks. */
void lxd_node_guard_exec(void)
{
    guard_exec = true;
}

/*
 * liblxc keeps the host's cgroup directories open until it executes the container's init. O_CLOEXEC closes them too
 * late: the path of init, or of its interpreter, can reach any host file through /proc/self/fd/N/../..
 * Other descriptors stay open, because liblxc reports a failed exec through a socket.
 */
static void close_directories(void)
{
    struct stat status;

    if (!guard_exec)
        return;
    for (int fd = 3; fd < DESCRIPTOR_LIMIT; fd++) {
        /* The container's seccomp filter or AppArmor profile can make fstat fail with any errno. */
        if (fstat(fd, &status) != 0 || S_ISDIR(status.st_mode))
            close(fd);
    }
}

/* liblxc 5 and 6 execute init with execvp. The other variants are wrapped in case a later release switches. */
int execvpe(const char *file, char *const argv[], char *const envp[])
{
    close_directories();
    return libc_execvpe(file, argv, envp);
}

int execvp(const char *file, char *const argv[])
{
    return execvpe(file, argv, environ);
}

int execve(const char *path, char *const argv[], char *const envp[])
{
    close_directories();
    return libc_execve(path, argv, envp);
}

int execv(const char *path, char *const argv[])
{
    return execve(path, argv, environ);
}

static bool peer_is_root(int fd)
{
    struct ucred peer;
    socklen_t size = sizeof(peer);

    return getsockopt(fd, SOL_SOCKET, SO_PEERCRED, &peer, &size) == 0 && peer.uid == 0;
}

/*
 * A monitor listens on an abstract socket, which every local user can connect to. liblxc keeps idle connections open
 * and kills the container when it runs out of descriptors. After a shutdown it reads EOF and closes the connection.
 */
int accept4(int fd, __SOCKADDR_ARG address, socklen_t *restrict length, int flags)
{
    int connection = libc_accept4(fd, address, length, flags);

    if (connection >= 0 && !peer_is_root(connection))
        shutdown(connection, SHUT_RD);
    return connection;
}

/* liblxc 5 calls accept, liblxc 6 accept4. */
int accept(int fd, __SOCKADDR_ARG address, socklen_t *restrict length)
{
    return accept4(fd, address, length, 0);
}

/*
 * Every local user can bind the socket of a monitor that has exited, and liblxc trusts the descriptors, namespaces and
 * seccomp filter that it receives from there. Treat such a listener as absent.
 */
int connect(int fd, __CONST_SOCKADDR_ARG address, socklen_t length)
{
    int result = libc_connect(fd, address, length);

    if (result == 0 && !peer_is_root(fd)) {
        errno = ECONNREFUSED;
        return -1;
    }
    return result;
}
