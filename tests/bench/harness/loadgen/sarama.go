package main

import (
	"flag"
	"fmt"
	"log"
	"math"
	"math/rand/v2"
	"sync"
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

func newSaramaConfig() *sarama.Config {
	config := sarama.NewConfig()
	config.Version = sarama.MaxVersion
	return config
}

func newSaramaProducer(index int) sarama.SyncProducer {
	config := newSaramaConfig()
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Producer.Return.Successes = true
	check(config.Producer.Compression.UnmarshalText([]byte(*codec)))
	if *transaction > 0 {
		config.Producer.Idempotent, config.Net.MaxOpenRequests = true, 1 // sarama allows no more with idempotence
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

// rereadWithSarama consumes all partitions from their start to their end, and repeats that for the given seconds.
func rereadWithSarama() handler {
	config := newSaramaConfig()
	config.Consumer.Return.Errors = true
	config.Consumer.MaxWaitTime = 10 * time.Millisecond // closing a partition waits for the fetch at its end
	client := must(sarama.NewClient([]string{*broker}, config))
	// Open the connection now. If several goroutines do so at once, one can fail with ErrNotConnected.
	must(client.GetOffset(*topic, 0, sarama.OffsetNewest))
	consumer := must(sarama.NewConsumerFromClient(client))
	readPartition := func(partition int32) (records int64) {
		end := must(client.GetOffset(*topic, partition, sarama.OffsetNewest))
		source := must(consumer.ConsumePartition(*topic, partition, 0))
		for ; records < end; records++ {
			select {
			case <-source.Messages():
			case err := <-source.Errors():
				log.Fatal(err)
			}
		}
		check(source.Close())
		return records
	}
	return func(seconds float64) report {
		var records atomic.Int64
		elapsed := runClients(seconds, func(_ int, deadline time.Time) {
			for time.Now().Before(deadline) {
				var group sync.WaitGroup
				for _, partition := range must(client.Partitions(*topic)) {
					group.Go(func() { records.Add(readPartition(partition)) })
				}
				group.Wait()
			}
		})
		return report{"records": records.Load(), "seconds": elapsed}
	}
}
