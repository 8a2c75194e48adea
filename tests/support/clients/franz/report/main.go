// Command report consumes the topic os.Args[2] from the broker os.Args[1] with the default options.
// It prints each value or error, and an empty line after each poll, until it is killed.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	consumer, err := kgo.NewClient(kgo.SeedBrokers(os.Args[1]), kgo.ConsumeTopics(os.Args[2]))
	if err != nil {
		log.Fatal(err)
	}
	for {
		ctx, cancel := context.WithTimeout(context.Background(), time.Second)
		fetches := consumer.PollFetches(ctx)
		cancel()
		fetches.EachError(func(topic string, _ int32, err error) {
			if topic != "" { // not the timeout
				fmt.Println("error", err)
			}
		})
		fetches.EachRecord(func(record *kgo.Record) { fmt.Println(string(record.Value)) })
		fmt.Println()
	}
}
