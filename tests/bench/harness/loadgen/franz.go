package main

import (
	"bytes"
	"cmp"
	"fmt"
	"log"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

var codecs = map[string]kgo.CompressionCodec{
	"none":   kgo.NoCompression(),
	"gzip":   kgo.GzipCompression(),
	"snappy": kgo.SnappyCompression(),
	"lz4":    kgo.Lz4Compression(),
	"zstd":   kgo.ZstdCompression(),
}

type record struct {
	key, value []byte
	headers    []kgo.RecordHeader
}

// loadRecords reads the file that records.py writes.
func loadRecords() (records []record) {
	for line := range bytes.Lines(must(os.ReadFile(*input))) {
		next := func() (field []byte) {
			field, line, _ = bytes.Cut(line, []byte{'\t'})
			return field
		}
		line = line[:len(line)-1]
		item := record{next(), next(), make([]kgo.RecordHeader, *headers)}
		for index := range item.headers {
			item.headers[index] = kgo.RecordHeader{Key: string(next()), Value: next()}
		}
		records = append(records, item)
	}
	return records
}

// requestStats counts Produce requests. A request is in flight from the end of its write to the end of its response.
type requestStats struct {
	sync.Mutex
	requests, inFlight, maxInFlight int
	timeInFlight                    time.Duration
}

func (s *requestStats) OnBrokerWrite(_ kgo.BrokerMetadata, key int16, _ int, _, _ time.Duration, err error) {
	if key == kmsg.Produce.Int16() {
		check(err)
		s.Lock()
		defer s.Unlock()
		s.requests++
		s.inFlight++
		s.maxInFlight = max(s.maxInFlight, s.inFlight)
	}
}

func (s *requestStats) OnBrokerRead(_ kgo.BrokerMetadata, key int16, _ int, wait, read time.Duration, err error) {
	if key == kmsg.Produce.Int16() {
		check(err)
		s.Lock()
		defer s.Unlock()
		s.inFlight--
		s.timeInFlight += wait + read
	}
}

func newProducer(index int, stats *requestStats) *kgo.Client {
	compression, isKnown := codecs[*codec]
	if !isKnown {
		log.Fatalf("unknown codec %q", *codec)
	}
	options := []kgo.Opt{
		kgo.AllowAutoTopicCreation(),
		kgo.ProducerLinger(5 * time.Millisecond),
		kgo.ProducerBatchCompression(compression),
		kgo.StopProducerOnDataLossDetected(),
		kgo.WithHooks(stats),
	}
	if *batchBytes > 0 {
		// Draining the default buffer in small batches could take longer than the phase itself.
		options = append(options, kgo.ProducerBatchMaxBytes(int32(*batchBytes)), kgo.MaxBufferedBytes(*batchBytes*64))
	}
	if *transaction > 0 {
		options = append(options, kgo.TransactionalID(fmt.Sprint(*topic, "-", index)))
		// A retried batch waits for a metadata refresh, by default for up to 5 s, which is longer than a run.
		options = append(options, kgo.MetadataMinAge(10*time.Millisecond))
	}
	return newClient(options...)
}

// produce sends records for the given number of seconds, then waits for all acknowledgements.
func produce() handler {
	records := loadRecords()
	stats := new(requestStats)
	var producers []*kgo.Client
	for index := range *clients {
		producers = append(producers, newProducer(index, stats))
	}
	pool := sync.Pool{New: func() any { return new(kgo.Record) }}
	var acknowledged, transactions atomic.Int64
	onDelivery := func(sent *kgo.Record, err error) {
		check(err)
		acknowledged.Add(1)
		pool.Put(sent)
	}
	return func(seconds float64) report {
		*stats = requestStats{}
		elapsed := runClients(seconds, func(index int, deadline time.Time) {
			client, position := producers[index], index*len(records) / *clients
			for now := time.Now(); now.Before(deadline); now = time.Now() {
				if *transaction > 0 {
					check(client.BeginTransaction())
				}
				for range cmp.Or(*transaction, 100) {
					item, next := &records[position%len(records)], pool.Get().(*kgo.Record)
					*next = kgo.Record{Topic: *topic, Key: item.key, Value: item.value, Headers: item.headers, Timestamp: now}
					client.Produce(ctx, next, onDelivery)
					position++
				}
				if *transaction > 0 {
					check(client.Flush(ctx))
					check(client.EndTransaction(ctx, kgo.TryCommit))
					transactions.Add(1)
				}
			}
			check(client.Flush(ctx))
		})
		return report{
			"records":        acknowledged.Swap(0),
			"seconds":        elapsed,
			"transactions":   transactions.Swap(0),
			"requests":       stats.requests,
			"max_in_flight":  stats.maxInFlight,
			"mean_in_flight": stats.timeInFlight.Seconds() / elapsed,
		}
	}
}

// consume tails the topic with one member per group. A phase ends when each has received the given total of records.
func consume() handler {
	counts := make([]atomic.Int64, *clients)
	for index := range counts {
		group := fmt.Sprint(*topic, "-", os.Getpid(), "-", index)
		client := newClient(kgo.ConsumeTopics(*topic), kgo.ConsumerGroup(group))
		go func() {
			for {
				fetches := client.PollFetches(ctx)
				check(fetches.Err())
				counts[index].Add(int64(fetches.NumRecords()))
			}
		}()
	}
	return func(total float64) report {
		for index := range counts {
			for counts[index].Load() < int64(total) {
				time.Sleep(time.Millisecond)
			}
			if count := counts[index].Load(); count != int64(total) {
				log.Fatalf("consumed %d records instead of %.0f", count, total)
			}
		}
		return report{"records": total}
	}
}

// reread consumes the topic from its start, again and again, for the given number of seconds.
func reread() handler {
	client := newClient(kgo.ConsumeTopics(*topic), kgo.FetchMaxWait(10*time.Millisecond))
	return func(seconds float64) report {
		records := 0
		elapsed := runClients(seconds, func(_ int, deadline time.Time) {
			for time.Now().Before(deadline) {
				fetches := client.PollFetches(ctx)
				check(fetches.Err())
				records += fetches.NumRecords()
				rewound := map[int32]kgo.EpochOffset{}
				fetches.EachPartition(func(partition kgo.FetchTopicPartition) {
					if count := len(partition.Records); count > 0 && partition.Records[count-1].Offset+1 == partition.HighWatermark {
						rewound[partition.Partition] = kgo.EpochOffset{Epoch: -1}
					}
				})
				if len(rewound) > 0 {
					client.SetOffsets(map[string]map[int32]kgo.EpochOffset{*topic: rewound})
				}
			}
		})
		return report{"records": records, "seconds": elapsed}
	}
}
