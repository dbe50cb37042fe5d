/* Usage: lookups NAME COUNT
 *
 * Looks NAME up COUNT times, ten times a second, and prints how many lookups failed. Each has a
 * thread of its own, so that one that times out doesn't hold up the others. */
#include <netdb.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

static atomic_int failures;

static void *look_up(void *name) {
  struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *found;
  if (getaddrinfo(name, NULL, &hints, &found) == 0) {
    freeaddrinfo(found);
  } else {
    failures++;
  }
  return NULL;
}

int main(int argc, char **argv) {
  if (argc != 3) {
    fputs("usage: lookups NAME COUNT\n", stderr);
    return 2;
  }
  int count = atoi(argv[2]);
  pthread_t threads[count];
  for (int i = 0; i < count; i++) {
    if (pthread_create(&threads[i], NULL, look_up, argv[1]) != 0) {
      fputs("cannot start a thread\n", stderr);
      return 1;
    }
    usleep(100 * 1000);
  }
  for (int i = 0; i < count; i++) {
    pthread_join(threads[i], NULL);
  }
  printf("%d\n", failures);
  return 0;
}
