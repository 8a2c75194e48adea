// Command loadgen drives a broker for the benchmark: loadgen MODE [flags].
//
// Every mode reads one number per line from standard input and responds with one line of JSON, so that the caller
// can sample the broker between two phases. Any error ends the process with status 1.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"flag"
	"log"
	"maps"
	"net"
	"os"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

var (
	broker      = flag.String("broker", "127.0.0.1:9092", "host:port")
	topic       = flag.String("topic", "load", "topic name")
	input       = flag.String("input", "build/bench/records.tsv", "produce: record file; replay: batch directory")
	clients     = flag.Int("clients", 1, "number of producers or consumer groups")
	codec       = flag.String("codec", "none", "produce: none, gzip, snappy, lz4 or zstd")
	headers     = flag.Int("headers", 0, "produce: headers per record, at most 3")
	transaction = flag.Int("transaction", 0, "produce: records per transaction; 0 disables transactions")
	batchBytes  = flag.Int("batch-bytes", 0, "produce, fill: maximum batch size; fetch: bytes per partition")
	perRequest  = flag.Int("batches-per-request", 1, "replay, fetch: partitions in each request")
	partitions  = flag.Int("partitions", 1, "fill, verify, catch-up: partitions of the topic")
	rate        = flag.Int("rate", 1000, "paced: records per second")
	reuseBuffer = flag.Bool("reuse-buffer", false, "catch-up: read all responses into one buffer, without franz-go")
	caFile      = flag.String("ca", "", "PEM file of the trusted certificate; enables TLS")

	ctx = context.Background()
)

type report map[string]any

// A handler runs one phase. The meaning of its argument depends on the mode.
type handler func(argument float64) report

func main() {
	log.SetFlags(0)
	modes := map[string]func() handler{
		"produce": produce, "consume": consume, "reread": reread,
		"replay": replay, "fetch": fetch, "probe": probe, "connect": connectAll,
		"fill": fill, "verify": verify, "catch-up": catchUp, "relay": relay, "paced": paced,
		"sarama": produceWithSarama, "sarama-reread": rereadWithSarama,
		"store-proxy": storeProxy, "requests": requests,
	}
	if len(os.Args) < 2 || modes[os.Args[1]] == nil {
		log.Fatalf("usage: loadgen %s [-help]", strings.Join(slices.Sorted(maps.Keys(modes)), "|"))
	}
	check(flag.CommandLine.Parse(os.Args[2:]))
	debug.SetGCPercent(300) // leaves more CPU time to the broker
	handle := modes[os.Args[1]]()
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		check(json.NewEncoder(os.Stdout).Encode(handle(must(strconv.ParseFloat(lines.Text(), 64)))))
	}
}

var tlsConfig = sync.OnceValue(func() *tls.Config {
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(*caFile)))
	return &tls.Config{RootCAs: roots}
})

func dial(_ context.Context, network, address string) (net.Conn, error) {
	if *caFile == "" {
		return net.Dial(network, address)
	}
	return tls.Dial(network, address, tlsConfig())
}

func newClient(options ...kgo.Opt) *kgo.Client {
	return must(kgo.NewClient(append(options, kgo.SeedBrokers(*broker), kgo.Dialer(dial))...))
}

// runClients calls run concurrently for each client and returns the elapsed seconds.
func runClients(seconds float64, run func(index int, deadline time.Time)) float64 {
	start := time.Now()
	var group sync.WaitGroup
	for index := range *clients {
		group.Go(func() { run(index, start.Add(time.Duration(seconds*float64(time.Second)))) })
	}
	group.Wait()
	return time.Since(start).Seconds()
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
