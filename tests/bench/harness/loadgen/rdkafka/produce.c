/* The librdkafka equivalent of `loadgen produce`: reads seconds from standard input and responds with JSON. */
#define _GNU_SOURCE
#include <err.h>
#include <getopt.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

#include "rdkafka.h"

/* A line of the record file holds a key, a value, and the names and values of three headers. */
enum { KEY, VALUE, FIRST_HEADER, FIELDS = 8 };
enum { MAX_RECORDS = 1 << 17, PRODUCE_API_KEY = 0, TIMEOUT_MS = 60000 };

static struct field {
    char *data;
    size_t size;
} records[MAX_RECORDS][FIELDS];
static long acknowledged;
static atomic_long requests;
static char message[512];

static size_t load_records(const char *path) {
    FILE *file = fopen(path, "r");
    char *text = NULL;
    size_t capacity = 0, count = 0;
    if (!file || getdelim(&text, &capacity, '\0', file) < 0) err(1, "%s", path);
    fclose(file);
    for (; *text && count < MAX_RECORDS; count++) {
        for (int index = 0; index < FIELDS; index++) {
            char *data = strsep(&text, "\t\n");
            if (!text) errx(1, "%s is truncated", path);
            records[count][index] = (struct field){data, strlen(data)};
        }
    }
    return count;
}

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void check(rd_kafka_resp_err_t code) {
    if (code) errx(1, "%s", rd_kafka_err2str(code));
}

static void check_transaction(rd_kafka_error_t *error) {
    if (error) errx(1, "%s", rd_kafka_error_string(error));
}

static void configure(rd_kafka_conf_t *config, const char *name, const char *value) {
    if (rd_kafka_conf_set(config, name, value, message, sizeof message)) errx(1, "%s", message);
}

static void on_delivery(rd_kafka_t *client, const rd_kafka_message_t *record, void *opaque) {
    check(record->err);
    acknowledged++;
}

static void on_error(rd_kafka_t *client, int code, const char *reason, void *opaque) { errx(1, "%s", reason); }

static rd_kafka_resp_err_t on_request(rd_kafka_t *client, int socket, const char *broker, int32_t broker_id,
                                      int16_t api_key, int16_t version, int32_t id, size_t size, void *opaque) {
    requests += api_key == PRODUCE_API_KEY;
    return RD_KAFKA_RESP_ERR_NO_ERROR;
}

static rd_kafka_resp_err_t on_new(rd_kafka_t *client, const rd_kafka_conf_t *config, void *opaque, char *error,
                                  size_t error_size) {
    return rd_kafka_interceptor_add_on_request_sent(client, "count", on_request, NULL);
}

static void produce(rd_kafka_t *client, rd_kafka_topic_t *topic, struct field *record, int header_count) {
    rd_kafka_headers_t *headers = header_count ? rd_kafka_headers_new(header_count) : NULL;
    for (int index = 0; index < header_count; index++) {
        struct field *header = record + FIRST_HEADER + 2 * index;
        check(rd_kafka_header_add(headers, header[0].data, header[0].size, header[1].data, header[1].size));
    }
    rd_kafka_resp_err_t code;
    while ((code = rd_kafka_producev(client, RD_KAFKA_V_RKT(topic), RD_KAFKA_V_KEY(record[KEY].data, record[KEY].size),
                                     RD_KAFKA_V_VALUE(record[VALUE].data, record[VALUE].size),
                                     RD_KAFKA_V_HEADERS(headers), RD_KAFKA_V_END)) == RD_KAFKA_RESP_ERR__QUEUE_FULL)
        rd_kafka_poll(client, 1);
    check(code);
}

int main(int argc, char **argv) {
    static const struct option options[] = {
        {"broker", required_argument, NULL, 'b'},  {"topic", required_argument, NULL, 't'},
        {"input", required_argument, NULL, 'i'},   {"codec", required_argument, NULL, 'c'},
        {"headers", required_argument, NULL, 'h'}, {"transaction", required_argument, NULL, 'x'},
        {"version", no_argument, NULL, 'v'},       {"ca", required_argument, NULL, 'a'},
        {0},
    };
    const char *broker = "127.0.0.1:9092", *topic_name = "load", *input = "build/bench/records.tsv", *codec = "none";
    const char *ca_file = NULL;
    int headers = 0, transaction = 0;
    for (int option; (option = getopt_long_only(argc, argv, "", options, NULL)) != -1;) {
        switch (option) {
        case 'b': broker = optarg; break;
        case 't': topic_name = optarg; break;
        case 'i': input = optarg; break;
        case 'c': codec = optarg; break;
        case 'h': headers = atoi(optarg); break;
        case 'x': transaction = atoi(optarg); break;
        case 'a': ca_file = optarg; break;
        case 'v': puts(rd_kafka_version_str()); return 0;
        default: return 1;
        }
    }
    if (headers < 0 || FIRST_HEADER + 2 * headers > FIELDS) errx(1, "-headers must be between 0 and 3");
    size_t count = load_records(input), position = 0;

    rd_kafka_conf_t *config = rd_kafka_conf_new();
    configure(config, "bootstrap.servers", broker);
    configure(config, "compression.type", codec);
    configure(config, "linger.ms", "5");
    if (ca_file) {
        configure(config, "security.protocol", "SSL");
        configure(config, "ssl.ca.location", ca_file);
    }
    if (transaction) configure(config, "transactional.id", topic_name);
    rd_kafka_conf_set_dr_msg_cb(config, on_delivery);
    rd_kafka_conf_set_error_cb(config, on_error);
    check(rd_kafka_conf_interceptor_add_on_new(config, "count", on_new, NULL));
    rd_kafka_t *client = rd_kafka_new(RD_KAFKA_PRODUCER, config, message, sizeof message);
    if (!client) errx(1, "%s", message);
    rd_kafka_topic_t *topic = rd_kafka_topic_new(client, topic_name, NULL);
    /* Without this request, the first phase may wait a second for the periodic metadata refresh. */
    const rd_kafka_metadata_t *metadata;
    check(rd_kafka_metadata(client, 0, topic, &metadata, TIMEOUT_MS));
    rd_kafka_metadata_destroy(metadata);
    if (transaction) check_transaction(rd_kafka_init_transactions(client, TIMEOUT_MS));

    for (double seconds; scanf("%lf", &seconds) == 1;) {
        long transactions = 0;
        requests = acknowledged = 0;
        double start = now();
        while (now() - start < seconds) {
            if (transaction) check_transaction(rd_kafka_begin_transaction(client));
            for (int left = transaction ? transaction : 100; left > 0; left--)
                produce(client, topic, records[position++ % count], headers);
            rd_kafka_poll(client, 0);
            if (transaction) {
                check_transaction(rd_kafka_commit_transaction(client, TIMEOUT_MS));
                transactions++;
            }
        }
        check(rd_kafka_flush(client, TIMEOUT_MS));
        printf("{\"records\":%ld,\"seconds\":%f,\"transactions\":%ld,\"requests\":%ld}\n", acknowledged, now() - start,
               transactions, (long)requests);
        fflush(stdout);
    }
}
