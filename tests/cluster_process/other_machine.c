// Makes the callers of two ports seem to be on another machine. Nothing leaves loopback.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <dlfcn.h>
#include <stdlib.h>
#include <sys/socket.h>

int accept4(int listener, struct sockaddr *from, socklen_t *length, int flags) {
    int (*next)(int, struct sockaddr *, socklen_t *, int) = dlsym(RTLD_NEXT, "accept4");
    int connection = next(listener, from, length, flags);
    struct sockaddr_in own;
    socklen_t own_length = sizeof own;
    if (connection < 0 || !from || from->sa_family != AF_INET) return connection;
    if (getsockname(connection, (struct sockaddr *)&own, &own_length) != 0) return connection;
    int port = ntohs(own.sin_port);
    if (port == atoi(getenv("REMOTE_CLIENT_PORT")) || port == atoi(getenv("REMOTE_PEER_PORT")))
        inet_pton(AF_INET, "192.0.2.1", &((struct sockaddr_in *)from)->sin_addr);
    return connection;
}
