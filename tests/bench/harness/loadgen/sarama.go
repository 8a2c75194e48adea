package main

import (
	"flag"
	"fmt"
	"math"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"github.com/IBM/sarama"
)

var (
	sendRecords = flag.Int("send-records", 100, "sarama: records that a producer sends before it waits")
	medianBytes = flag.Int("median-bytes", 0, "sarama: median of log-normal value sizes; 0 keeps the input's values")
)

const (
	valueSizeSigma = 0.7
	maxValueBytes  = 256 << 10
)

// resizeValues replaces each value with a part of the input's text, of a log-normal size.
func resizeValues(records []record) {
	var text []byte
	for _, item := range records {
		text = append(text, item.value...)
	}
	random := rand.New(rand.NewPCG(1, 1))
	for index := range records {
		size := min(int(float64(*medianBytes)*math.Exp(random.NormFloat64()*valueSizeSigma)), maxValueBytes)
		records[index].value = text[random.IntN(len(text)-size):][:size]
	}
}

func newSaramaProducer(index int) sarama.SyncProducer {
	config := sarama.NewConfig()
	config.Version = sarama.MaxVersion
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Producer.Return.Successes = true
	config.Producer.Idempotent, config.Net.MaxOpenRequests = true, 1 // sarama allows no more with idempotence
	check(config.Producer.Compression.UnmarshalText([]byte(*codec)))
	if *transaction > 0 {
		config.Producer.Transaction.ID = fmt.Sprint(*topic, "-", index)
		// With the default of 100 ms, the row would count CONCURRENT_TRANSACTIONS errors instead of the broker's work.
		config.Producer.Transaction.Retry.Backoff, config.Producer.Transaction.Retry.Max = time.Millisecond, 10_000
	}
	return must(sarama.NewSyncProducer([]string{*broker}, config))
}

// produceWithSarama sends groups of keyed records for the given number of seconds, and waits for each group's
// acknowledgements. With -transaction, each group is a transaction.
func produceWithSarama() handler {
	records := loadRecords()
	if *medianBytes > 0 {
		resizeValues(records)
	}
	var producers []sarama.SyncProducer
	for index := range *clients {
		producers = append(producers, newSaramaProducer(index))
	}
	return func(seconds float64) report {
		var acknowledged, markers atomic.Int64
		elapsed := runClients(seconds, func(index int, deadline time.Time) {
			producer, position := producers[index], index*len(records) / *clients
			messages := make([]*sarama.ProducerMessage, *sendRecords)
			for time.Now().Before(deadline) {
				for slot := range messages {
					item := &records[position%len(records)]
					messages[slot] = &sarama.ProducerMessage{
						Topic: *topic, Key: sarama.ByteEncoder(item.key), Value: sarama.ByteEncoder(item.value),
					}
					position++
				}
				if *transaction > 0 {
					check(producer.BeginTxn())
				}
				check(producer.SendMessages(messages))
				acknowledged.Add(int64(len(messages)))
				if *transaction > 0 {
					check(producer.CommitTxn())
					markers.Add(countPartitions(messages))
				}
			}
		})
		return report{"records": acknowledged.Load(), "seconds": elapsed, "markers": markers.Load()}
	}
}

func countPartitions(messages []*sarama.ProducerMessage) int64 {
	seen := map[int32]bool{}
	for _, message := range messages {
		seen[message.Partition] = true
	}
	return int64(len(seen))
}
