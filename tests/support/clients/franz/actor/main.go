// Command actor is the franz-go counterpart of tests/support/checkers/history/actor.py, with the same arguments and
// journal events. Its kinds are once, consumer and transform, and it uses one topic.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"math"
	"math/rand/v2"
	"net"
	"os"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

type fields map[string]any

var (
	options struct {
		Bootstrap, Name, Incarnation, Journal string
		Topics                                map[string]int32
		Settings                              struct {
			Group, Target string
			MaxSleepS     float64 `json:"max_sleep_s"`
			MaxRecords    int     `json:"max_transaction_records"`
			TimeoutMs     int     `json:"transaction_timeout_ms"`
		}
	}
	topic         string
	journal       *os.File
	forever       = context.Background()
	running, stop = context.WithCancel(forever)
)

func check(err error) {
	if err != nil {
		log.Fatal(options.Name, ": ", err)
	}
}

func record(event string, entry fields) {
	entry["event"], entry["at"] = event, nil
	check(json.NewEncoder(journal).Encode(entry))
}

// dial waits for the broker, because franz-go does not retry every request after a refused connection.
func dial(ctx context.Context, network, address string) (net.Conn, error) {
	for {
		connection, err := new(net.Dialer).DialContext(ctx, network, address)
		if err == nil || ctx.Err() != nil {
			return connection, err
		}
		time.Sleep(100 * time.Millisecond)
	}
}

// repeat calls step with a new name until stdin closes.
func repeat(step func(name string)) {
	for count := 0; running.Err() == nil; count++ {
		step(fmt.Sprint(options.Incarnation, "/", count))
		time.Sleep(time.Duration(rand.Float64() * options.Settings.MaxSleepS * float64(time.Second)))
	}
}

// enqueue sends a value, and passes the outcome to done.
func enqueue(client *kgo.Client, target, value string, transaction any, done func(*kgo.Record, error)) {
	partition := rand.N(options.Topics[topic])
	record("writing", fields{
		"producer": options.Incarnation, "partition": []any{target, partition}, "value": value, "transaction": transaction,
	})
	message := &kgo.Record{Topic: target, Partition: partition, Value: []byte(value)}
	client.Produce(forever, message, func(_ *kgo.Record, err error) {
		if err == nil {
			record("written", fields{"value": value, "offset": message.Offset})
		}
		done(message, err)
	})
}

func send(client *kgo.Client, target, value string, transaction any) {
	enqueue(client, target, value, transaction, func(_ *kgo.Record, err error) { check(err) })
}

// read journals each poll as its own sessions.
func read(name string, fetches kgo.Fetches) []*kgo.Record {
	for message := range fetches.RecordsAll() {
		session := fmt.Sprint(name, "/", message.Partition)
		record("session", fields{"name": session, "partition": []any{topic, message.Partition}, "is_committed": true})
		record("read", fields{"session": session, "offset": message.Offset, "value": string(message.Value)})
	}
	return fetches.Records()
}

func transform(session *kgo.GroupTransactSession, name string) {
	messages := read(name, session.PollRecords(running, options.Settings.MaxRecords))
	if len(messages) == 0 {
		return
	}
	record("began", fields{"transaction": name})
	check(session.Begin())
	for _, message := range messages {
		send(session.Client(), options.Settings.Target, string(message.Value)+">"+name, name)
	}
	record("committing", fields{"transaction": name})
	isCommitted, err := session.End(forever, kgo.TryCommit)
	check(err)
	if isCommitted {
		record("committed", fields{"transaction": name})
	} else {
		record("aborted", fields{"transaction": name})
	}
}

func main() {
	check(json.Unmarshal([]byte(os.Args[2]), &options))
	for name := range options.Topics {
		topic = name
	}
	var err error
	journal, err = os.Create(options.Journal)
	check(err)
	record("producer", fields{"name": options.Incarnation, "may_repeat": false})
	go func() {
		io.Copy(io.Discard, os.Stdin)
		stop()
	}()
	if options.Bootstrap == "" {
		runWithGeneratedSettings(os.Args[1])
		return
	}
	config := []kgo.Opt{
		kgo.SeedBrokers(options.Bootstrap), kgo.Dialer(dial), kgo.MetadataMinAge(100 * time.Millisecond),
		kgo.RequestRetries(math.MaxInt32), kgo.RetryTimeout(time.Hour), kgo.AlwaysRetryEOF(),
		kgo.RetryBackoffFn(func(int) time.Duration { return 100 * time.Millisecond }),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.StopProducerOnDataLossDetected(),
	}
	memberConfig := append(config, kgo.ConsumeTopics(topic), kgo.ConsumerGroup(options.Settings.Group),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	switch os.Args[1] {
	case "once":
		client, err := kgo.NewClient(config...)
		check(err)
		repeat(func(name string) { send(client, topic, name, nil) })
		check(client.Flush(forever))
	case "consumer":
		client, err := kgo.NewClient(append(memberConfig, kgo.AutoCommitInterval(300*time.Millisecond))...)
		check(err)
		repeat(func(name string) { read(name, client.PollFetches(running)) })
	case "transform":
		timeout := kgo.TransactionTimeout(time.Duration(options.Settings.TimeoutMs) * time.Millisecond)
		session, err := kgo.NewGroupTransactSession(append(memberConfig, kgo.TransactionalID(options.Name), timeout)...)
		check(err)
		repeat(func(name string) { transform(session, name) })
	}
}
