/* Sends the standard input to a Unix socket, and prints the response. BusyBox has no such client. */
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

static void copy(int from, int to)
{
    char buffer[4096];
    ssize_t size;

    while ((size = read(from, buffer, sizeof buffer)) > 0 && write(to, buffer, size) == size)
        continue;
}

int main(int argc, char **argv)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    int connection = socket(AF_UNIX, SOCK_STREAM, 0);

    strncpy(address.sun_path, argv[argc - 1], sizeof address.sun_path - 1);
    if (connect(connection, (struct sockaddr *)&address, sizeof address))
        return 1;
    copy(0, connection);
    copy(connection, 1);
    return 0;
}
