// Command franz produces or consumes records with franz-go over TLS, for the security conformance tests.
//
// It sends the values 0 to count-1, or prints the values that it reads as a member of a consumer group.
// On failure it prints the error and exits with status 1.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

var (
	action    = flag.String("action", "", "produce or consume")
	bootstrap = flag.String("bootstrap", "", "broker address")
	topic     = flag.String("topic", "", "topic and group name")
	count     = flag.Int("count", 1, "number of records")
	interval  = flag.Duration("interval", 0, "pause after each record")
	ca        = flag.String("ca", "", "PEM file of the trusted CA")
	keystore  = flag.String("keystore", "", "PEM file with the client certificate and key, for mutual TLS")
	mechanism = flag.String("mechanism", "", "SASL mechanism")
	user      = flag.String("user", "", "SASL user name")
	secret    = flag.String("secret", "", "password or token")
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func securityOptions() []kgo.Opt {
	pem, err := os.ReadFile(*ca)
	check(err)
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(pem)
	if *keystore != "" {
		certificate, err := tls.LoadX509KeyPair(*keystore, *keystore)
		check(err)
		// Present the certificate even if the broker does not list its issuer.
		config.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			return &certificate, nil
		}
		return []kgo.Opt{kgo.DialTLSConfig(config)}
	}
	mechanisms := map[string]sasl.Mechanism{
		"PLAIN":         plain.Auth{User: *user, Pass: *secret}.AsMechanism(),
		"SCRAM-SHA-256": scram.Auth{User: *user, Pass: *secret}.AsSha256Mechanism(),
		"SCRAM-SHA-512": scram.Auth{User: *user, Pass: *secret}.AsSha512Mechanism(),
		"OAUTHBEARER":   oauth.Auth{Token: *secret}.AsMechanism(),
	}
	return []kgo.Opt{kgo.DialTLSConfig(config), kgo.SASL(mechanisms[*mechanism])}
}

func main() {
	flag.Parse()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	options := append(securityOptions(), kgo.SeedBrokers(*bootstrap))
	if *action == "produce" {
		produce(ctx, options)
	} else {
		consume(ctx, options)
	}
}

func produce(ctx context.Context, options []kgo.Opt) {
	producer, err := kgo.NewClient(append(options, kgo.DefaultProduceTopic(*topic))...)
	check(err)
	defer producer.Close()
	check(producer.Ping(ctx))
	for value := range *count {
		check(producer.ProduceSync(ctx, kgo.StringRecord(strconv.Itoa(value))).FirstErr())
		time.Sleep(*interval)
	}
}

func consume(ctx context.Context, options []kgo.Opt) {
	consumer, err := kgo.NewClient(append(options, kgo.ConsumeTopics(*topic), kgo.ConsumerGroup(*topic))...)
	check(err)
	defer consumer.Close()
	for received := 0; received < *count; {
		fetches := consumer.PollFetches(ctx)
		check(fetches.Err())
		for _, record := range fetches.Records() {
			fmt.Println(string(record.Value))
			received++
		}
	}
	check(consumer.CommitUncommittedOffsets(ctx))
}
