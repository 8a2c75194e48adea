// The counterpart of tests/support/clients/failover_application.py. Its settings are in the variables of app.env.

package main

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

func readGeneratedSettings() []kgo.Opt {
	pem, err := os.ReadFile(os.Getenv("KAFKA_SSL_CA_LOCATION"))
	check(err)
	authorities := x509.NewCertPool()
	authorities.AppendCertsFromPEM(pem)
	login := scram.Auth{User: os.Getenv("KAFKA_SASL_USERNAME"), Pass: os.Getenv("KAFKA_SASL_PASSWORD")}
	config := []kgo.Opt{
		kgo.SeedBrokers(strings.Split(os.Getenv("KAFKA_BOOTSTRAP_SERVERS"), ",")...),
		kgo.DialTLSConfig(&tls.Config{RootCAs: authorities}), kgo.SASL(login.AsSha512Mechanism()),
		kgo.RecordPartitioner(kgo.ManualPartitioner()),
	}
	// A Produce request may take its own timeout plus the overhead.
	if timeout, err := time.ParseDuration(os.Getenv("KAFKA_REQUEST_TIMEOUT_MS") + "ms"); err == nil {
		config = append(config, kgo.ProduceRequestTimeout(timeout/2), kgo.RequestTimeoutOverhead(timeout/2))
	}
	// A Metadata request can queue behind five Produce requests, and each of them dials a silent broker twice.
	if timeout, err := time.ParseDuration(os.Getenv("KAFKA_CONNECTION_TIMEOUT_MS") + "ms"); err == nil {
		config = append(config, kgo.DialTimeout(timeout/5))
	}
	if age, err := time.ParseDuration(os.Getenv("KAFKA_METADATA_MAX_AGE_MS") + "ms"); err == nil {
		config = append(config, kgo.MetadataMaxAge(age), kgo.MetadataMinAge(min(age, 5*time.Second)))
	}
	return config
}

func printError(_ *kgo.Record, err error) {
	if err != nil {
		fmt.Println(err)
	}
}

// book returns an error if the session cannot continue.
func book(session *kgo.GroupTransactSession, name string) error {
	messages := read(name, session.PollFetches(running))
	if len(messages) == 0 {
		return nil
	}
	record("began", fields{"transaction": name})
	if err := session.Begin(); err != nil {
		return err
	}
	sends := kgo.AbortingFirstErrPromise(session.Client())
	for _, message := range messages {
		enqueue(session.Client(), options.Settings.Target, string(message.Value)+">"+name, name, sends.Promise())
	}
	printError(nil, sends.Err())
	record("committing", fields{"transaction": name})
	isCommitted, err := session.End(forever, sends.Err() == nil)
	if isCommitted && err == nil {
		record("committed", fields{"transaction": name})
	} else if err == nil {
		record("aborted", fields{"transaction": name})
		fmt.Println("the transaction was aborted")
	}
	return err
}

func runWithGeneratedSettings(kind string) {
	config := readGeneratedSettings()
	if kind == "once" {
		client, err := kgo.NewClient(config...)
		check(err)
		repeat(func(name string) { enqueue(client, topic, name, nil, printError) })
		check(client.Flush(forever))
		return
	}
	config = append(config, kgo.ConsumeTopics(topic), kgo.ConsumerGroup(options.Settings.Group),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.ConsumeStartOffset(kgo.NewOffset().AtStart()))
	if kind == "consumer" {
		client, err := kgo.NewClient(config...)
		check(err)
		repeat(func(name string) { read(name, client.PollFetches(running)) })
		client.Close()
		return
	}
	config = append(config, kgo.TransactionalID(options.Name))
	session, err := kgo.NewGroupTransactSession(config...)
	check(err)
	repeat(func(name string) {
		if err := book(session, name); err != nil {
			fmt.Println(err)
			session.Close()
			session, err = kgo.NewGroupTransactSession(config...)
			check(err)
		}
	})
	session.Close()
}
