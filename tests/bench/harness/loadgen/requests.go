package main

import (
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"runtime"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

const (
	sessionTimeoutMs = 60_000
	retryBackoff     = 20 * time.Millisecond // as in the Java client after CONCURRENT_TRANSACTIONS
	retryTimeout     = time.Minute
	// A client takes turns between several transactional IDs, so that it rarely waits for the markers of its previous
	// transaction, which Kafka writes after the EndTxn response.
	idsPerClient = 8
)

var (
	api       = flag.String("api", "offset-commit", "requests: the workload; see requests.go and clients.go")
	formatter = kmsg.NewRequestFormatter(kmsg.FormatterClientID("loadgen"))
)

// A caller has one request in flight on its own connection. Its name is its group ID and prefixes its transactional IDs.
type caller struct {
	connection
	name          string
	sent, arrived []byte
	retries       int64
}

// A workload prepares a caller and returns one step of its closed loop.
type workload func(*caller) (step func())

var workloads = map[string]workload{
	"offset-commit":      offsetCommit,
	"offset-fetch":       offsetFetch,
	"heartbeat":          heartbeat,
	"consumer-heartbeat": consumerHeartbeat,
	"metadata":           metadata,
	"list-offsets":       listOffsets,
	"init-producer-id":   initProducerID,
	"transaction-v1":     func(c *caller) func() { return transactions(c, false) },
	"transaction-v2":     func(c *caller) func() { return transactions(c, true) },
}

// requests runs a workload on every connection for the given number of seconds, and reports the completed steps.
func requests() handler {
	prepare := clientWorkloads[*api]
	if prepare == nil {
		runtime.GOMAXPROCS(1) // further threads would spend the broker's CPU time on looking for work
		prepare = workloads[*api]
	}
	if prepare == nil {
		log.Fatalf("unknown workload %q", *api)
	}
	callers, steps := make([]*caller, *clients), make([]func(), *clients)
	runClients(0, func(index int, _ time.Time) {
		callers[index] = &caller{connection: connect(), name: fmt.Sprintf("load-%d-%d", os.Getpid(), index)}
		steps[index] = prepare(callers[index])
	})
	return func(seconds float64) report {
		var count, retries atomic.Int64
		elapsed := runClients(seconds, func(index int, deadline time.Time) {
			callers[index].retries = 0
			for time.Now().Before(deadline) {
				steps[index]()
				count.Add(1)
			}
			retries.Add(callers[index].retries)
		})
		return report{"steps": count.Load(), "retries": retries.Load(), "seconds": elapsed}
	}
}

// call exchanges one request of a flexible version. It repeats the request while `code` finds a retriable error in the
// response, and ends the process at any other error.
func call[R kmsg.Response](c *caller, request kmsg.Request, code func(R) int16) R {
	c.sent = formatter.AppendRequest(c.sent[:0], request, 0)
	for start := time.Now(); ; time.Sleep(retryBackoff) {
		must(c.Write(c.sent))
		c.arrived = c.readFrameInto(c.arrived)
		response := request.ResponseKind().(R)
		check(response.ReadFrom(c.arrived[9:])) // after the size, correlation ID and header tags
		err := kerr.ErrorForCode(code(response))
		if err == nil {
			return response
		}
		if !kerr.IsRetriable(err) && !errors.Is(err, kerr.ConcurrentTransactions) || time.Since(start) > retryTimeout {
			log.Fatalf("%s: %v", kmsg.NameForKey(request.Key()), err)
		}
		c.retries++
	}
}

// firstError returns the first error code of a response's partitions, and checks that none of them is missing.
func firstError[P any](rows []P, code func(*P) int16) int16 {
	if len(rows) != *partitions {
		log.Fatalf("received %d partitions instead of %d", len(rows), *partitions)
	}
	for index := range rows {
		if found := code(&rows[index]); found != 0 {
			return found
		}
	}
	return 0
}

func forPartitions[P any](build func(partition int32) P) (rows []P) {
	for partition := range int32(*partitions) {
		rows = append(rows, build(partition))
	}
	return rows
}

func partitionIndexes() []int32 {
	return forPartitions(func(partition int32) int32 { return partition })
}

// findCoordinator creates the internal topic for a key type: 0 for groups, 1 for transactions.
func (c *caller) findCoordinator(keyType int8) {
	request := &kmsg.FindCoordinatorRequest{Version: 3, CoordinatorKey: c.name, CoordinatorType: keyType}
	call(c, request, func(r *kmsg.FindCoordinatorResponse) int16 { return r.ErrorCode })
}

// join makes the caller the only member of a stable classic group.
func (c *caller) join() (memberID string, generation int32) {
	c.findCoordinator(0)
	subscription := (&kmsg.ConsumerMemberMetadata{Topics: []string{*topic}}).AppendTo(nil)
	request := &kmsg.JoinGroupRequest{
		Version: 9, Group: c.name, SessionTimeoutMillis: sessionTimeoutMs, RebalanceTimeoutMillis: sessionTimeoutMs,
		ProtocolType: "consumer", Protocols: []kmsg.JoinGroupRequestProtocol{{Name: "range", Metadata: subscription}},
	}
	request.MemberID = call(c, request, func(r *kmsg.JoinGroupResponse) int16 {
		if r.ErrorCode == kerr.MemberIDRequired.Code {
			return 0
		}
		return r.ErrorCode
	}).MemberID
	joined := call(c, request, func(r *kmsg.JoinGroupResponse) int16 { return r.ErrorCode })
	sync := &kmsg.SyncGroupRequest{Version: 4, Group: c.name, Generation: joined.Generation, MemberID: joined.MemberID}
	call(c, sync, func(r *kmsg.SyncGroupResponse) int16 { return r.ErrorCode })
	return joined.MemberID, joined.Generation
}

// offsetCommit commits the offsets 1, 2, 3 and so on.
func offsetCommit(c *caller) func() {
	type row = kmsg.OffsetCommitRequestTopicPartition
	rows := forPartitions(func(partition int32) row { return row{Partition: partition, Metadata: new("")} })
	request := &kmsg.OffsetCommitRequest{
		Version: 9, Group: c.name, Topics: []kmsg.OffsetCommitRequestTopic{{Topic: *topic, Partitions: rows}},
	}
	request.MemberID, request.Generation = c.join()
	return func() {
		for index := range rows {
			rows[index].Offset++
		}
		call(c, request, func(r *kmsg.OffsetCommitResponse) int16 {
			return firstError(r.Topics[0].Partitions, func(p *kmsg.OffsetCommitResponseTopicPartition) int16 {
				return p.ErrorCode
			})
		})
	}
}

func offsetFetch(c *caller) func() {
	offsetCommit(c)()
	request := &kmsg.OffsetFetchRequest{Version: 9, RequireStable: true, Groups: []kmsg.OffsetFetchRequestGroup{{
		Group: c.name, MemberEpoch: -1,
		Topics: []kmsg.OffsetFetchRequestGroupTopic{{Topic: *topic, Partitions: partitionIndexes()}},
	}}}
	return func() {
		call(c, request, func(r *kmsg.OffsetFetchResponse) int16 {
			check(kerr.ErrorForCode(r.Groups[0].ErrorCode))
			return firstError(r.Groups[0].Topics[0].Partitions, func(p *kmsg.OffsetFetchResponseGroupTopicPartition) int16 {
				if p.Offset != 1 {
					log.Fatalf("fetched offset %d instead of 1", p.Offset)
				}
				return p.ErrorCode
			})
		})
	}
}

func heartbeat(c *caller) func() {
	request := &kmsg.HeartbeatRequest{Version: 4, Group: c.name}
	request.MemberID, request.Generation = c.join()
	return func() { call(c, request, func(r *kmsg.HeartbeatResponse) int16 { return r.ErrorCode }) }
}

// consumerHeartbeat joins a consumer group, acknowledges its assignment, and then sends only the required fields.
func consumerHeartbeat(c *caller) func() {
	c.findCoordinator(0)
	request := &kmsg.ConsumerGroupHeartbeatRequest{
		Version: 1, Group: c.name, MemberID: c.name, RebalanceTimeoutMillis: sessionTimeoutMs,
		SubscribedTopicNames: []string{*topic}, Topics: []kmsg.ConsumerGroupHeartbeatRequestTopic{},
	}
	return func() {
		response := call(c, request, func(r *kmsg.ConsumerGroupHeartbeatResponse) int16 { return r.ErrorCode })
		request.MemberEpoch, request.RebalanceTimeoutMillis = response.MemberEpoch, -1
		request.SubscribedTopicNames, request.Topics = nil, nil
		if response.Assignment != nil {
			for _, assigned := range response.Assignment.Topics {
				owned := kmsg.ConsumerGroupHeartbeatRequestTopic{TopicID: assigned.TopicID, Partitions: assigned.Partitions}
				request.Topics = append(request.Topics, owned)
			}
		}
	}
}

func metadata(c *caller) func() {
	request := &kmsg.MetadataRequest{
		Version: 12, Topics: []kmsg.MetadataRequestTopic{{Topic: topic}}, AllowAutoTopicCreation: true,
	}
	return func() {
		call(c, request, func(r *kmsg.MetadataResponse) int16 {
			return firstError(r.Topics[0].Partitions, func(p *kmsg.MetadataResponseTopicPartition) int16 { return p.ErrorCode })
		})
	}
}

// listOffsets asks for the end offsets.
func listOffsets(c *caller) func() {
	type row = kmsg.ListOffsetsRequestTopicPartition
	rows := forPartitions(func(partition int32) row { return row{Partition: partition, CurrentLeaderEpoch: -1, Timestamp: -1} })
	request := &kmsg.ListOffsetsRequest{
		Version: 7, ReplicaID: -1, Topics: []kmsg.ListOffsetsRequestTopic{{Topic: *topic, Partitions: rows}},
	}
	return func() {
		call(c, request, func(r *kmsg.ListOffsetsResponse) int16 {
			return firstError(r.Topics[0].Partitions, func(p *kmsg.ListOffsetsResponseTopicPartition) int16 { return p.ErrorCode })
		})
	}
}

func (c *caller) initProducerID(id string) *kmsg.InitProducerIDResponse {
	request := &kmsg.InitProducerIDRequest{
		Version: 4, TransactionalID: &id, TransactionTimeoutMillis: sessionTimeoutMs, ProducerID: -1, ProducerEpoch: -1,
	}
	return call(c, request, func(r *kmsg.InitProducerIDResponse) int16 { return r.ErrorCode })
}

// initProducerID bumps the epoch of a transactional ID.
func initProducerID(c *caller) func() {
	c.findCoordinator(1)
	return func() { c.initProducerID(c.name) }
}

// transactions commits offsets in a transaction without records. Version 1 of the protocol sends AddPartitionsToTxn,
// AddOffsetsToTxn, TxnOffsetCommit and EndTxn. Version 2 (KIP-890) sends only the last two, and bumps the epoch.
func transactions(c *caller, isV2 bool) func() {
	type row = kmsg.TxnOffsetCommitRequestTopicPartition
	memberID, generation := c.join()
	c.findCoordinator(1)
	var ids [idsPerClient]string
	var producers [idsPerClient]*kmsg.InitProducerIDResponse
	for index := range ids {
		ids[index] = fmt.Sprintf("%s-%d", c.name, index)
		producers[index] = c.initProducerID(ids[index])
	}
	var offset int64
	return func() {
		offset++
		id, producer := ids[offset%idsPerClient], producers[offset%idsPerClient]
		version := int16(5)
		if !isV2 {
			version = 3
			call(c, &kmsg.AddPartitionsToTxnRequest{
				Version: version, TransactionalID: id, ProducerID: producer.ProducerID, ProducerEpoch: producer.ProducerEpoch,
				Topics: []kmsg.AddPartitionsToTxnRequestTopic{{Topic: *topic, Partitions: partitionIndexes()}},
			}, func(r *kmsg.AddPartitionsToTxnResponse) int16 {
				return firstError(r.Topics[0].Partitions, func(p *kmsg.AddPartitionsToTxnResponseTopicPartition) int16 {
					return p.ErrorCode
				})
			})
			call(c, &kmsg.AddOffsetsToTxnRequest{
				Version: version, TransactionalID: id, ProducerID: producer.ProducerID, ProducerEpoch: producer.ProducerEpoch,
				Group: c.name,
			}, func(r *kmsg.AddOffsetsToTxnResponse) int16 { return r.ErrorCode })
		}
		rows := forPartitions(func(partition int32) row { return row{Partition: partition, Offset: offset, Metadata: new("")} })
		call(c, &kmsg.TxnOffsetCommitRequest{
			Version: version, TransactionalID: id, ProducerID: producer.ProducerID, ProducerEpoch: producer.ProducerEpoch,
			Group: c.name, MemberID: memberID, Generation: generation,
			Topics: []kmsg.TxnOffsetCommitRequestTopic{{Topic: *topic, Partitions: rows}},
		}, func(r *kmsg.TxnOffsetCommitResponse) int16 {
			return firstError(r.Topics[0].Partitions, func(p *kmsg.TxnOffsetCommitResponseTopicPartition) int16 {
				return p.ErrorCode
			})
		})
		ended := call(c, &kmsg.EndTxnRequest{
			Version: version, TransactionalID: id, ProducerID: producer.ProducerID, ProducerEpoch: producer.ProducerEpoch,
			Commit: true,
		}, func(r *kmsg.EndTxnResponse) int16 { return r.ErrorCode })
		if isV2 {
			producer.ProducerID, producer.ProducerEpoch = ended.ProducerID, ended.ProducerEpoch
		}
	}
}
