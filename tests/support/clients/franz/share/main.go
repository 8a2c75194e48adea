// Command share is a franz-go share consumer for the conformance tests.
//
// Arguments: broker address, topic and group name, number of deliveries. It prints each delivery's value and delivery
// count. It releases the first delivery of a value that starts with "release", rejects a value that starts with
// "reject", and accepts the others.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	remaining, err := strconv.Atoi(os.Args[3])
	check(err)
	consumer, err := kgo.NewClient(
		kgo.SeedBrokers(os.Args[1]),
		kgo.ConsumeTopics(os.Args[2]),
		kgo.ShareGroup(os.Args[2]),
		kgo.FetchMaxWait(100*time.Millisecond),
		kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) { check(results.Error()) }),
	)
	check(err)
	defer consumer.Close()
	for remaining > 0 {
		fetches := consumer.PollFetches(ctx)
		check(fetches.Err())
		for _, record := range fetches.Records() {
			value := string(record.Value)
			fmt.Println(value, record.DeliveryCount())
			remaining--
			switch {
			case strings.HasPrefix(value, "release") && record.DeliveryCount() == 1:
				record.Ack(kgo.AckRelease)
			case strings.HasPrefix(value, "reject"):
				record.Ack(kgo.AckReject)
			default:
				record.Ack(kgo.AckAccept)
			}
		}
		check(consumer.FlushAcks(ctx))
	}
}
