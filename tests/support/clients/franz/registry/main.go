// Command registry takes a subject through its life cycle with franz-go's schema registry client, and exits with an
// error at the first unexpected response.
//
// The argument is a JSON object; see scenario. Successive calls use the URLs in turn.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"reflect"

	"github.com/twmb/franz-go/pkg/sr"
)

// First, Compatible and Incompatible all reference Dependency, which is not yet registered.
type scenario struct {
	URLs                                        []string
	Subject                                     string
	Dependency, First, Compatible, Incompatible sr.Schema
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func expect[T any](actual, expected T) {
	if !reflect.DeepEqual(actual, expected) {
		panic(fmt.Sprintf("got %+v, expected %+v", actual, expected))
	}
}

func errorCode(_ any, err error) int {
	if response, ok := errors.AsType[*sr.ResponseError](err); ok {
		return response.ErrorCode
	}
	return must(0, err)
}

func main() {
	var s scenario
	expect(json.Unmarshal([]byte(os.Args[1]), &s), nil)
	ctx, calls := context.Background(), 0
	next := func() *sr.Client {
		calls++
		return must(sr.NewClient(sr.URLs(s.URLs[calls%len(s.URLs)])))
	}

	// References.
	dependency := must(next().CreateSchema(ctx, s.First.References[0].Subject, s.Dependency))
	first := must(next().CreateSchema(ctx, s.Subject, s.First))
	expect(first.Type, s.First.Type)
	expect(first.References, s.First.References)
	expect(must(next().SchemaByID(ctx, first.ID)), first.Schema)
	expect(must(next().SchemaTextByID(ctx, first.ID)), first.Schema.Schema)
	expect(must(next().LookupSchema(sr.WithParams(ctx, sr.Normalize), s.Subject, s.First)), first)
	expect(must(next().SchemaReferences(ctx, dependency.Subject, 1)), []sr.SubjectSchema{first})
	expect(errorCode(next().DeleteSubject(ctx, dependency.Subject, sr.SoftDelete)), 42206)

	// Evolution.
	expect(must(next().CheckCompatibility(ctx, s.Subject, -1, s.Compatible)).Is, true)
	second := must(next().CreateSchema(ctx, s.Subject, s.Compatible))
	expect(must(next().Schemas(ctx, s.Subject)), []sr.SubjectSchema{first, second})
	check := must(next().CheckCompatibility(sr.WithParams(ctx, sr.Verbose), s.Subject, -1, s.Incompatible))
	expect(!check.Is && len(check.Messages) > 0, true)
	expect(errorCode(next().CreateSchema(ctx, s.Subject, s.Incompatible)), 409)
	none := []sr.CompatibilityResult{{Subject: s.Subject, Level: sr.CompatNone}}
	expect(next().SetCompatibility(ctx, sr.SetCompatibility{Level: sr.CompatNone}, s.Subject), none)
	expect(next().Compatibility(ctx, s.Subject), none)
	expect(must(next().CreateSchema(ctx, s.Subject, s.Incompatible)).Version, 3)
	expect(next().ResetCompatibility(ctx, s.Subject), none)

	// Deletion and import.
	expect(next().DeleteSchema(ctx, s.Subject, 3, sr.SoftDelete), nil)
	expect(must(next().SchemaByVersion(ctx, s.Subject, -1)), second)
	expect(must(next().DeleteSubject(ctx, s.Subject, sr.SoftDelete)), []int{1, 2})
	expect(must(next().DeleteSubject(ctx, s.Subject, sr.HardDelete)), []int{1, 2, 3})
	expect(errorCode(next().SchemaByID(ctx, second.ID)), 40403)
	expect(next().SetMode(ctx, sr.ModeImport, s.Subject), []sr.ModeResult{{Subject: s.Subject, Mode: sr.ModeImport}})
	expect(must(next().CreateSchemaWithIDAndVersion(ctx, s.Subject, second.Schema, second.ID, 2)), second)
}
