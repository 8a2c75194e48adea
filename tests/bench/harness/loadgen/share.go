package main

// The modes of the share group benchmark. Each call accepts records for the given number of seconds.

import (
	"context"
	"errors"
	"strconv"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// A sharePoll accepts some records and returns their number.
type sharePoll func(deadline time.Time) int64

// runShareConsumers reports the time until the last record, so that an exhausted backlog does not lower the rate.
func runShareConsumers(newConsumer func(index int) sharePoll) handler {
	polls := make([]sharePoll, *clients)
	for index := range polls {
		polls[index] = newConsumer(index)
	}
	return func(seconds float64) report {
		var lock sync.Mutex
		records, active, start, elapsed := int64(0), map[int]bool{}, time.Now(), seconds
		runClients(seconds, func(index int, deadline time.Time) {
			for time.Now().Before(deadline) {
				if count := polls[index](deadline); count > 0 {
					lock.Lock()
					records, active[index], elapsed = records+count, true, time.Since(start).Seconds()
					lock.Unlock()
				}
			}
		})
		return report{"records": records, "seconds": elapsed, "active": len(active)}
	}
}

// share uses franz-go's share consumer.
func share() handler {
	return runShareConsumers(func(int) sharePoll {
		client := newClient(
			kgo.ConsumeTopics(*topic),
			kgo.ShareGroup(*shareGroup),
			kgo.FetchMaxBytes(int32(*fetchBytes)),
			kgo.FetchMaxWait(500*time.Millisecond),
			kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) { check(results.Error()) }),
		)
		return func(deadline time.Time) int64 {
			limited, cancel := context.WithDeadline(ctx, deadline)
			defer cancel()
			fetches := client.PollFetches(limited)
			if err := fetches.Err(); !errors.Is(err, context.DeadlineExceeded) {
				check(err)
			}
			fetches.EachRecord(func(record *kgo.Record) { record.Ack(kgo.AckAccept) })
			return int64(fetches.NumRecords())
		}
	})
}

// shareRaw reads partition 0 without decoding the records, for a share group whose state is initialized. Like the Java
// consumer, each client acknowledges a response with its next fetch.
func shareRaw() handler {
	metadata := kmsg.NewPtrMetadataRequest()
	metadata.Topics = []kmsg.MetadataRequestTopic{{Topic: topic}}
	described := must(metadata.RequestWith(ctx, newClient())).Topics[0]
	return runShareConsumers(func(index int) sharePoll {
		leader := newClient().Broker(int(described.Partitions[0].Leader))
		request := kmsg.NewPtrShareFetchRequest()
		request.GroupID, request.MemberID = shareGroup, kmsg.StringPtr(strconv.Itoa(index))
		request.MaxWaitMillis, request.MinBytes, request.MaxRecords, request.BatchSize = 500, 1, 500, 500
		request.MaxBytes = int32(*fetchBytes)
		request.Topics = []kmsg.ShareFetchRequestTopic{
			{TopicID: described.TopicID, Partitions: make([]kmsg.ShareFetchRequestTopicPartition, 1)},
		}
		batches := &request.Topics[0].Partitions[0].AcknowledgementBatches
		return func(time.Time) (count int64) {
			response := must(request.RequestWith(ctx, leader))
			check(kerr.ErrorForCode(response.ErrorCode))
			request.ShareSessionEpoch++
			*batches = nil
			if len(response.Topics) == 0 {
				return 0
			}
			result := response.Topics[0].Partitions[0]
			check(kerr.ErrorForCode(result.ErrorCode))
			check(kerr.ErrorForCode(result.AcknowledgeErrorCode))
			for _, acquired := range result.AcquiredRecords {
				*batches = append(*batches, kmsg.ShareFetchRequestTopicPartitionAcknowledgementBatch{
					FirstOffset: acquired.FirstOffset, LastOffset: acquired.LastOffset, AcknowledgeTypes: []int8{1},
				})
				count += acquired.LastOffset - acquired.FirstOffset + 1
			}
			return count
		}
	})
}
