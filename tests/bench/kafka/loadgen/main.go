// Command loadgen drives a broker for the benchmark: loadgen produce|replay|consume|probe [flags].
//
// Every mode reads one number per line from standard input and responds with one line of JSON, so that the caller
// can sample the broker between two phases. Any error ends the process with status 1.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"flag"
	"log"
	"os"
	"runtime/debug"
	"strconv"
	"sync"
	"time"
)

var (
	broker      = flag.String("broker", "127.0.0.1:9092", "host:port")
	topic       = flag.String("topic", "load", "topic name")
	input       = flag.String("input", "build/bench/records.tsv", "produce: record file; replay: batch directory")
	clients     = flag.Int("clients", 1, "number of producers or consumer groups")
	codec       = flag.String("codec", "none", "produce: none, gzip, snappy, lz4 or zstd")
	headers     = flag.Int("headers", 0, "produce: headers per record, at most 3")
	transaction = flag.Int("transaction", 0, "produce: records per transaction; 0 disables transactions")
	batchBytes  = flag.Int("batch-bytes", 0, "produce: maximum batch size; 0 is the client's default")
	perRequest  = flag.Int("batches-per-request", 1, "replay: partitions in each request")

	ctx = context.Background()
)

type report map[string]any

// A handler runs one phase. The meaning of its argument depends on the mode.
type handler func(argument float64) report

func main() {
	log.SetFlags(0)
	modes := map[string]func() handler{"produce": produce, "replay": replay, "consume": consume, "probe": probe}
	if len(os.Args) < 2 || modes[os.Args[1]] == nil {
		log.Fatal("usage: loadgen produce|replay|consume|probe [-help]")
	}
	check(flag.CommandLine.Parse(os.Args[2:]))
	debug.SetGCPercent(300) // leaves more CPU time to the broker
	handle := modes[os.Args[1]]()
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		check(json.NewEncoder(os.Stdout).Encode(handle(must(strconv.ParseFloat(lines.Text(), 64)))))
	}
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
