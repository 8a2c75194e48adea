package main

// The mode of the cluster benchmark.

import (
	"slices"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// paced sends single records at a fixed rate for the given number of seconds, and reports their latency in
// milliseconds. Sending never waits for an acknowledgement, so a slow response suppresses no samples.
func paced() handler {
	records := loadRecords()
	client := newClient(kgo.ProducerLinger(0), kgo.ProducerBatchCompression(kgo.NoCompression()))
	return func(seconds float64) report {
		latencies := make([]float64, int(seconds*float64(*rate)))
		var pending sync.WaitGroup
		pending.Add(len(latencies))
		start := time.Now()
		for index := range latencies {
			time.Sleep(time.Until(start.Add(time.Duration(index) * time.Second / time.Duration(*rate))))
			item, sent := records[index%len(records)], time.Now()
			client.Produce(ctx, &kgo.Record{Topic: *topic, Key: item.key, Value: item.value}, func(_ *kgo.Record, err error) {
				check(err)
				latencies[index] = time.Since(sent).Seconds() * 1e3
				pending.Done()
			})
		}
		pending.Wait()
		slices.Sort(latencies)
		return report{"p50": latencies[len(latencies)/2], "p99": latencies[len(latencies)*99/100]}
	}
}
