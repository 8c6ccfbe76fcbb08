/* resolve NAME prints the sorted addresses of a name, and resolve -r ADDRESS the name of an address, as the C library finds them. */
#define _GNU_SOURCE
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#define MOST 256
/* musl before 1.2.4 does not tell a name without addresses from an unknown one. */
#ifndef EAI_NODATA
#define EAI_NODATA EAI_NONAME
#endif

static int compare(const void *one, const void *other) { return strcmp(one, other); }

int main(int count, char **args) {
    static char texts[MOST][256];
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *found = NULL;
    int error = getaddrinfo(args[count - 1], NULL, &hints, &found), n = 0;
    for (; !error && found && n < MOST; found = found->ai_next)
        error = getnameinfo(found->ai_addr, found->ai_addrlen, texts[n++], sizeof *texts, NULL, 0, count > 2 ? NI_NAMEREQD : NI_NUMERICHOST);
    if (error)
        return puts(error == EAI_NONAME || error == EAI_NODATA ? "unknown" : gai_strerror(error)) < 0;
    qsort(texts, n, sizeof *texts, compare);
    for (int at = 0; at < n; at++)
        printf(at ? " %s" : "%s", texts[at]);
    return 0;
}
