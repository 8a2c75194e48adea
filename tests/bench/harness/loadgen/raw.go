package main

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"hash/crc32"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

const (
	produceVersion   = 9
	fetchVersion     = 12
	replayInFlight   = 5
	fetchInFlight    = 2
	probeInterval    = 3 * time.Millisecond
	probeConnections = 32
)

// Field positions in a record batch.
const (
	lengthAt        = 8
	leaderEpochAt   = 12
	crcAt           = 17
	attributesAt    = 21
	producerIDAt    = 43
	producerEpochAt = 51
	sequenceAt      = 53
	countAt         = 57
)

var (
	bigEndian  = binary.BigEndian
	castagnoli = crc32.MakeTable(crc32.Castagnoli)
)

type batch = kmsg.ProduceRequestTopicPartition

// A request is an encoded Produce request with acks=all. Its batches are slices of its frame.
type request struct {
	frame   []byte
	batches []batch
}

func newRequest(batches []batch) request {
	frame := kmsg.NewRequestFormatter(kmsg.FormatterClientID("loadgen")).AppendRequest(nil, &kmsg.ProduceRequest{
		Version:       produceVersion,
		Acks:          -1,
		TimeoutMillis: 30_000,
		Topics:        []kmsg.ProduceRequestTopic{{Topic: *topic, Partitions: batches}},
	}, 0)
	rest := frame
	for index, item := range batches {
		rest = rest[bytes.Index(rest, item.Records):]
		batches[index].Records, rest = rest[:len(item.Records)], rest[len(item.Records):]
	}
	return request{frame, batches}
}

func updateCRC(data []byte) {
	bigEndian.PutUint32(data[crcAt:], crc32.Checksum(data[attributesAt:], castagnoli))
}

type connection struct {
	net.Conn
	reader *bufio.Reader
}

func connect() connection {
	socket := must(dial(ctx, "tcp", *broker))
	return connection{socket, bufio.NewReader(socket)}
}

// readFrame returns the next response with its size prefix.
func (c connection) readFrame() []byte {
	return c.readFrameInto(nil)
}

// readFrameInto is like readFrame, but reuses the buffer if it is large enough.
func (c connection) readFrameInto(buffer []byte) []byte {
	size := 4 + int(bigEndian.Uint32(must(c.reader.Peek(4))))
	frame := slices.Grow(buffer[:0], size)[:size]
	must(io.ReadFull(c.reader, frame))
	return frame
}

// receive reads one Produce response and checks every error code.
func (c connection) receive() {
	frame := c.readFrame()
	response := kmsg.ProduceResponse{Version: produceVersion}
	check(response.ReadFrom(frame[9:])) // after the size, correlation ID and header tags
	for _, partition := range response.Topics[0].Partitions {
		check(kerr.ErrorForCode(partition.ErrorCode))
	}
}

// loadRequests reads one file of batches per partition and groups the batches into requests, in round-robin order.
func loadRequests() (requests []request) {
	var logs [][]byte
	for partition := range must(os.ReadDir(*input)) {
		logs = append(logs, must(os.ReadFile(filepath.Join(*input, strconv.Itoa(partition)))))
	}
	var batches []batch
	for partition := 0; len(logs[partition]) > 0; partition = (partition + 1) % len(logs) {
		data := logs[partition]
		size := leaderEpochAt + bigEndian.Uint32(data[lengthAt:])
		bigEndian.PutUint64(data, 0)
		bigEndian.PutUint32(data[leaderEpochAt:], ^uint32(0))
		batches, logs[partition] = append(batches, batch{Partition: int32(partition), Records: data[:size]}), data[size:]
		if len(batches) == *perRequest {
			requests, batches = append(requests, newRequest(batches)), nil
		}
	}
	return requests
}

type replayer struct {
	connection
	requests   []request
	producerID int64
	sequences  map[int32]uint32
}

// run sends requests until the deadline and returns the number of acknowledged records.
func (r replayer) run(deadline time.Time) (records int64) {
	inFlight := 0
	for index := 0; time.Now().Before(deadline); index++ {
		next := r.requests[index%len(r.requests)]
		for _, item := range next.batches {
			count := bigEndian.Uint32(item.Records[countAt:])
			if isIdempotent := int64(bigEndian.Uint64(item.Records[producerIDAt:])) >= 0; isIdempotent {
				bigEndian.PutUint64(item.Records[producerIDAt:], uint64(r.producerID))
				bigEndian.PutUint16(item.Records[producerEpochAt:], 0)
				bigEndian.PutUint32(item.Records[sequenceAt:], r.sequences[item.Partition])
				updateCRC(item.Records)
				r.sequences[item.Partition] += count
			}
			records += int64(count)
		}
		must(r.Write(next.frame))
		if inFlight++; inFlight == replayInFlight {
			r.receive()
			inFlight--
		}
	}
	for range inFlight {
		r.receive()
	}
	return records
}

// replay sends recorded batches for the given number of seconds, then waits for all acknowledgements.
func replay() handler {
	var replayers []replayer
	for range *clients {
		client := newClient()
		producerID, _, err := client.ProducerID(ctx)
		check(err)
		go client.Close()
		replayers = append(replayers, replayer{connect(), loadRequests(), producerID, map[int32]uint32{}})
	}
	return func(seconds float64) report {
		var records atomic.Int64
		elapsed := runClients(seconds, func(index int, deadline time.Time) { records.Add(replayers[index].run(deadline)) })
		return report{"records": records.Load(), "seconds": elapsed, "transactions": 0}
	}
}

// fetch repeats one Fetch request for the given number of seconds. It decodes only the first response of each
// connection, and checks that the others have the same size, so that the broker is the bottleneck.
func fetch() handler {
	message := kmsg.NewPtrFetchRequest()
	message.Version, message.Topics = fetchVersion, []kmsg.FetchRequestTopic{{Topic: *topic}}
	for index := range *perRequest {
		partition := kmsg.NewFetchRequestTopicPartition()
		partition.Partition, partition.PartitionMaxBytes = int32(index), int32(*batchBytes)
		message.Topics[0].Partitions = append(message.Topics[0].Partitions, partition)
	}
	frame := kmsg.NewRequestFormatter(kmsg.FormatterClientID("loadgen")).AppendRequest(nil, message, 0)
	var sockets []connection
	var size, recordsPerResponse int
	for range *clients {
		socket := connect()
		must(socket.Write(frame))
		body, response := socket.readFrame(), kmsg.FetchResponse{Version: fetchVersion}
		check(response.ReadFrom(body[9:]))
		sockets, size, recordsPerResponse = append(sockets, socket), len(body), 0
		for _, partition := range response.Topics[0].Partitions {
			check(kerr.ErrorForCode(partition.ErrorCode))
			for data := partition.RecordBatches; len(data) > countAt; {
				length := leaderEpochAt + int(bigEndian.Uint32(data[lengthAt:]))
				if length > len(data) {
					break
				}
				recordsPerResponse, data = recordsPerResponse+int(bigEndian.Uint32(data[countAt:])), data[length:]
			}
		}
	}
	return func(seconds float64) report {
		var responses atomic.Int64
		elapsed := runClients(seconds, func(index int, deadline time.Time) {
			socket, buffer := sockets[index], make([]byte, min(size, 1<<18))
			for inFlight := 0; ; inFlight-- {
				for ; inFlight < fetchInFlight && time.Now().Before(deadline); inFlight++ {
					must(socket.Write(frame))
				}
				if inFlight == 0 {
					return
				}
				if actual := 4 + int(bigEndian.Uint32(must(socket.reader.Peek(4)))); actual != size {
					log.Fatalf("received %d bytes instead of %d", actual, size)
				}
				for left := size; left > 0; {
					left -= must(socket.reader.Read(buffer[:min(left, len(buffer))]))
				}
				responses.Add(1)
			}
		})
		return report{"records": responses.Load() * int64(recordsPerResponse), "seconds": elapsed}
	}
}

// connectAll opens a connection for every client at the same time, waits for a response on each, and closes them.
func connectAll() handler {
	frame := kmsg.NewRequestFormatter().AppendRequest(nil, kmsg.NewPtrApiVersionsRequest(), 0)
	return func(float64) report {
		sockets := make([]connection, *clients)
		elapsed := runClients(0, func(index int, _ time.Time) {
			sockets[index] = connect()
			must(sockets[index].Write(frame))
			sockets[index].readFrame()
		})
		for _, socket := range sockets {
			socket.Close()
		}
		return report{"seconds": elapsed}
	}
}

func probeFrame() []byte {
	item := kmsg.Record{Key: []byte("probe"), Value: make([]byte, 100)}
	item.Length = int32(len(item.AppendTo(nil)) - 1)
	now := time.Now().UnixMilli()
	data := (&kmsg.RecordBatch{
		PartitionLeaderEpoch: -1, Magic: 2, FirstTimestamp: now, MaxTimestamp: now,
		ProducerID: -1, ProducerEpoch: -1, FirstSequence: -1, NumRecords: 1, Records: item.AppendTo(nil),
	}).AppendTo(nil)
	bigEndian.PutUint32(data[lengthAt:], uint32(len(data)-leaderEpochAt))
	updateCRC(data)
	return newRequest([]batch{{Records: data}}).frame
}

// probe is the quiet producer. 1 starts it, and 0 stops it and reports its latency.
//
// Requests are sent at random times, each on an idle connection, so a slow response neither delays nor suppresses
// later samples (coordinated omission). If no connection is idle, the wait counts as latency.
func probe() handler {
	runtime.GOMAXPROCS(1)
	frame := probeFrame()
	idle := make(chan connection, probeConnections)
	var (
		isRunning atomic.Bool
		pending   sync.WaitGroup
		lock      sync.Mutex
		latencies []float64
	)
	sample := func() {
		start := time.Now()
		socket := <-idle
		must(socket.Write(frame))
		socket.receive()
		idle <- socket
		lock.Lock()
		defer lock.Unlock()
		latencies = append(latencies, time.Since(start).Seconds()*1e3)
	}
	for range probeConnections {
		idle <- connect()
	}
	for range probeConnections {
		sample()
	}
	return func(argument float64) report {
		if isRunning.Store(argument != 0); argument != 0 {
			latencies = nil
			pending.Go(func() {
				random := rand.New(rand.NewPCG(1, 1))
				for due := time.Now(); isRunning.Load(); time.Sleep(time.Until(due)) {
					pending.Go(sample)
					due = due.Add(time.Duration(random.Int64N(int64(2 * probeInterval))))
				}
			})
			return report{}
		}
		pending.Wait()
		slices.Sort(latencies)
		count := len(latencies)
		return report{"records": count, "p50": latencies[count/2], "p99": latencies[count*99/100], "max": latencies[count-1]}
	}
}
