package main

// The modes of the tiered storage benchmark.

import (
	"bytes"
	"cmp"
	"log"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"
)

// recordAt returns the record that belongs at an offset. The file's records repeat, but its timestamp is unique.
func recordAt(records []record, partition int32, offset int64) (record, time.Time) {
	number := offset*int64(*partitions) + int64(partition)
	return records[number%int64(len(records))], time.UnixMilli(1_700_000_000_000 + number)
}

// fill appends the given number of further records to each partition of a topic that was empty.
func fill() handler {
	records := loadRecords()
	client := newClient(
		kgo.RecordPartitioner(kgo.ManualPartitioner()),
		kgo.ProducerBatchCompression(kgo.NoCompression()),
		kgo.ProducerBatchMaxBytes(int32(cmp.Or(*batchBytes, 1_000_000))),
		kgo.StopProducerOnDataLossDetected(),
	)
	onDelivery := func(_ *kgo.Record, err error) { check(err) }
	var offset int64
	return func(count float64) report {
		for end := offset + int64(count); offset < end; offset++ {
			for partition := range int32(*partitions) {
				item, timestamp := recordAt(records, partition, offset)
				client.Produce(ctx, &kgo.Record{
					Topic: *topic, Partition: partition, Timestamp: timestamp,
					Key: item.key, Value: item.value, Headers: item.headers,
				}, onDelivery)
			}
		}
		check(client.Flush(ctx))
		return report{"end_offset": offset}
	}
}

// verify compares the topic with what fill wrote, until it has seen at least the given total of records.
func verify() handler {
	records := loadRecords()
	client := newClient(kgo.ConsumeTopics(*topic), kgo.ConsumeResetOffset(kgo.NoResetOffset().AtStart()))
	offsets, seen := make([]int64, *partitions), 0
	isSameHeader := func(a, b kgo.RecordHeader) bool { return a.Key == b.Key && bytes.Equal(a.Value, b.Value) }
	return func(total float64) report {
		for seen < int(total) {
			fetches := client.PollFetches(ctx)
			check(fetches.Err())
			fetches.EachRecord(func(got *kgo.Record) {
				offset := offsets[got.Partition]
				item, timestamp := recordAt(records, got.Partition, offset)
				if got.Offset != offset || !got.Timestamp.Equal(timestamp) || !bytes.Equal(got.Key, item.key) ||
					!bytes.Equal(got.Value, item.value) || !slices.EqualFunc(got.Headers, item.headers, isSameHeader) {
					log.Fatalf("partition %d: wrong record for offset %d: %+v", got.Partition, offset, got)
				}
				offsets[got.Partition]++
				seen++
			})
		}
		return report{"records": seen}
	}
}

// catchUp fetches all partitions up to the given offset, with a consumer's default sizes but without decoding records.
func catchUp() handler {
	send := newFetcher()
	return func(end float64) report {
		offsets, size, start := make([]int64, *partitions), 0, time.Now()
		for slices.Min(offsets) < int64(end) {
			request, wanted := kmsg.NewPtrFetchRequest(), kmsg.FetchRequestTopic{Topic: *topic}
			for partition, offset := range offsets {
				if offset < int64(end) {
					row := kmsg.NewFetchRequestTopicPartition()
					row.Partition, row.FetchOffset, row.PartitionMaxBytes = int32(partition), offset, 1<<20
					wanted.Partitions = append(wanted.Partitions, row)
				}
			}
			request.MaxWaitMillis, request.MinBytes, request.Topics = 500, 1, []kmsg.FetchRequestTopic{wanted}
			for _, row := range send(request).Topics[0].Partitions {
				if row.ErrorCode != 0 {
					log.Fatalf("partition %d: error code %d", row.Partition, row.ErrorCode)
				}
				var header kmsg.RecordBatch
				for data := row.RecordBatches; header.ReadFrom(data) == nil; data = data[leaderEpochAt+header.Length:] {
					offsets[row.Partition] = header.FirstOffset + int64(header.LastOffsetDelta) + 1
					size += leaderEpochAt + int(header.Length)
				}
			}
		}
		return report{"bytes": size, "seconds": time.Since(start).Seconds()}
	}
}

// newFetcher returns a function that sends one request. franz-go allocates and clears a buffer for each response.
func newFetcher() func(*kmsg.FetchRequest) *kmsg.FetchResponse {
	if !*reuseBuffer {
		seed := newClient(kgo.MaxVersions(kversion.V2_8_0())).SeedBrokers()[0]
		return func(request *kmsg.FetchRequest) *kmsg.FetchResponse { return must(request.RequestWith(ctx, seed)) }
	}
	socket, frame := connect(), []byte(nil)
	return func(request *kmsg.FetchRequest) *kmsg.FetchResponse {
		request.Version = fetchVersion
		must(socket.Write(kmsg.NewRequestFormatter(kmsg.FormatterClientID("loadgen")).AppendRequest(nil, request, 0)))
		frame = socket.readFrameInto(frame)
		response := &kmsg.FetchResponse{Version: fetchVersion}
		check(response.ReadFrom(frame[9:]))
		return response
	}
}
