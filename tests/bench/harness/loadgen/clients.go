package main

// The workloads of the requests mode that use a client library.

import (
	"github.com/IBM/sarama"
	"github.com/segmentio/kafka-go"
	"github.com/twmb/franz-go/pkg/kmsg"
)

const tailingConsumers = 50

var clientWorkloads = map[string]workload{
	"kafka-go-drain": drainWithKafkaGo,
	"sarama-commit":  commitWithSarama,
	"sarama-produce": produceOneWithSarama,
	"sarama-tail":    tailWithSarama,
}

// drainWithKafkaGo reads a backlog with the default settings, with which ReadMessage commits every record.
func drainWithKafkaGo(c *caller) func() {
	c.findCoordinator(0)
	reader := kafka.NewReader(kafka.ReaderConfig{Brokers: []string{*broker}, GroupID: c.name, Topic: *topic})
	return func() { must(reader.ReadMessage(ctx)) }
}

// commitWithSarama commits the offsets 1, 2, 3 and so on for a group without members.
func commitWithSarama(c *caller) func() {
	c.findCoordinator(0)
	// Wait until the coordinator has loaded the group, because CommitOffset does not retry.
	call(c, &kmsg.OffsetFetchRequest{Version: 7, Group: c.name}, func(r *kmsg.OffsetFetchResponse) int16 { return r.ErrorCode })
	coordinator := sarama.NewBroker(*broker)
	check(coordinator.Open(newSaramaConfig()))
	var offset int64
	return func() {
		offset++
		request := &sarama.OffsetCommitRequest{Version: 7, ConsumerGroup: c.name, ConsumerGroupGeneration: -1}
		request.AddBlock(*topic, 0, offset, 0, "")
		if err := must(coordinator.CommitOffset(request)).Errors[*topic][0]; err != sarama.ErrNoError {
			check(err)
		}
	}
}

func produceOneWithSarama(*caller) func() {
	producer, value := newSaramaProducer(0), make(sarama.ByteEncoder, 100)
	return func() {
		_, _, err := producer.SendMessage(&sarama.ProducerMessage{Topic: *topic, Value: value})
		check(err)
	}
}

// tailWithSarama produces a record whenever all consumers have received the previous one. A step is one delivery.
func tailWithSarama(c *caller) func() {
	var sources [tailingConsumers]sarama.PartitionConsumer
	for index := range sources {
		consumer := must(sarama.NewConsumer([]string{*broker}, newSaramaConfig()))
		sources[index] = must(consumer.ConsumePartition(*topic, 0, sarama.OffsetNewest))
	}
	produce, next := produceOneWithSarama(c), 0
	return func() {
		if next == 0 {
			produce()
		}
		<-sources[next].Messages()
		next = (next + 1) % len(sources)
	}
}
