// A producer retries when a response is lost. Only an idempotent producer avoids writing the record twice.
// Start `odradek dev`, then run `go test`.
package example

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
)

var controlURL = cmp.Or(os.Getenv("ODRADEK_CONTROL_URL"), "http://127.0.0.1:9405")

type status struct {
	BootstrapServers string `json:"bootstrap_servers"`
}
type fault struct{ ID, Count int }
type record struct{ Value string }
type topic struct{ Records []record }

func TestRetryAfterLostResponse(t *testing.T) {
	for _, test := range []struct {
		name    string
		options []kgo.Opt
		want    []record
	}{
		{"without idempotence", []kgo.Opt{kgo.DisableIdempotentWrite()}, []record{{"pay"}, {"pay"}}},
		{"with idempotence", nil, []record{{"pay"}}},
	} {
		t.Run(test.name, func(t *testing.T) {
			broker := control[status](t, "POST", "/reset", "")
			control[status](t, "POST", "/topics", `{"name": "payments"}`)
			// The broker appends the record, then closes the connection instead of acknowledging it.
			drop := control[fault](t, "POST", "/faults",
				`{"type": "drop_response", "api": "Produce", "topic": "payments", "times": 1}`)

			client, err := kgo.NewClient(append(test.options, kgo.SeedBrokers(broker.BootstrapServers))...)
			check(t, err)
			defer client.Close()
			check(t, client.ProduceSync(t.Context(), &kgo.Record{Topic: "payments", Value: []byte("pay")}).FirstErr())

			if got := control[fault](t, "GET", fmt.Sprintf("/faults/%d", drop.ID), "").Count; got != 1 {
				t.Errorf("the fault fired %d times, want 1", got)
			}
			if got := control[topic](t, "GET", "/topics/payments/records", "").Records; !slices.Equal(got, test.want) {
				t.Errorf("records = %v, want %v", got, test.want)
			}
		})
	}
}

// control sends a request to the control API and decodes the response.
func control[T any](t *testing.T, method, path, body string) (result T) {
	t.Helper()
	request, err := http.NewRequestWithContext(t.Context(), method, controlURL+path, strings.NewReader(body))
	check(t, err)
	response, err := http.DefaultClient.Do(request)
	check(t, err)
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		message, _ := io.ReadAll(response.Body)
		t.Fatalf("%s %s: %s", method, path, message)
	}
	check(t, json.NewDecoder(response.Body).Decode(&result))
	return result
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
