// Prints the IPv4 and IPv6 addresses of a name. Two separate lookups show whether a resolver continues its search after NODATA.
#include <netdb.h>
#include <stdio.h>

int main(int argc, char **argv) {
    const int families[] = {AF_INET, AF_INET6};
    for (int i = 0; i < 2 && argc == 2; i++) {
        struct addrinfo hints = {.ai_family = families[i], .ai_socktype = SOCK_STREAM}, *found;
        if (getaddrinfo(argv[1], NULL, &hints, &found) != 0) continue;
        for (; found; found = found->ai_next) {
            char text[64];
            getnameinfo(found->ai_addr, found->ai_addrlen, text, sizeof text, NULL, 0, NI_NUMERICHOST);
            puts(text);
        }
    }
    return 0;
}
