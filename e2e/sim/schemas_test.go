package sim

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"

	"github.com/malachilog/malachi/e2e/sim/model"
	"github.com/malachilog/malachi/internal/schema/schemaclient"
)

// askRegistry repeats a call, at another broker each time, until it gets a final answer.
func (r *run) askRegistry(what string, ask func(context.Context, *schemaclient.Client) error) (final error) {
	r.must(r.retry(what, 2*callTime, func(ctx context.Context) error {
		final = ask(ctx, r.pickRegistry())
		return keepUnanswered(final)
	}))
	return final
}

func (r *run) pickRegistry() *schemaclient.Client {
	all := r.cluster.Brokers()
	if running := r.cluster.Running(); len(running) > 0 {
		all = running
	}
	return schemaclient.New(closing{r.world.HTTPClient()}, all[r.rng.IntN(len(all))].URL()+"/registry")
}

// closing keeps no connection, whose goroutines would outlive the run.
type closing struct{ *http.Client }

func (c closing) Do(req *http.Request) (*http.Response, error) {
	req.Close = true
	return c.Client.Do(req)
}

func keepUnanswered(err error) error {
	if e, ok := errors.AsType[*schemaclient.Error](err); err == nil || (ok && e.Status < 500 && e.Status != 429) {
		return nil
	}
	return fmt.Errorf("%w: %w", errNotYet, err)
}

// changeSchemas changes the subject of a topic. Its records are text, and do not use it.
func (r *run) changeSchemas(s step) string {
	subject := s[1] + "-value"
	if s[2] == "register" || s[2] == "race" {
		for range 1 + r.rng.IntN(3) {
			r.register(subject, s[2] == "race")
		}
		return ""
	}
	for _, permanently := range slices.Compact([]bool{false, s[2] == "purge"}) {
		err := r.askRegistry("a deletion", func(ctx context.Context, c *schemaclient.Client) error {
			_, err := c.Delete(ctx, subject, 0, permanently)
			return err
		})
		if !schemaclient.HasCode(err, schemaclient.SubjectNotFound, schemaclient.SubjectDeleted) {
			r.must(err)
		}
		r.model.Registry.Delete(subject, permanently)
	}
	return ""
}

// register adds a version with a new field. In a race, another client gives it another type.
func (r *run) register(subject string, races bool) {
	const format = `{"type":"record","name":"R","fields":[{"name":%q,"type":%s}]}`
	field := r.uniqueName("f")
	texts := []string{fmt.Sprintf(format, field, `"int","default":0`)}
	if races {
		texts = append(texts, fmt.Sprintf(format, field, `"string","default":""`))
	}
	var clients sync.WaitGroup
	ids := make([]int32, len(texts))
	for i, text := range texts {
		c, ctx := r.pickRegistry(), r.newContext()
		clients.Go(func() {
			ctx, cancel := context.WithTimeout(ctx, requestTimeout)
			defer cancel()
			ids[i], _ = c.Register(ctx, subject, schemaclient.Schema{Text: text}) // it is repeated below
		})
	}
	clients.Wait()
	accepted := 0
	for i, text := range texts {
		var id int32
		err := r.askRegistry("a registration", func(ctx context.Context, c *schemaclient.Client) (err error) {
			id, err = c.Register(ctx, subject, schemaclient.Schema{Text: text})
			return err
		})
		if ids[i] != 0 && ids[i] != id {
			r.violate("schema", "a registration has returned the ID %d, and then %d: %v", ids[i], id, err)
		} else if !schemaclient.HasCode(err, http.StatusConflict) {
			r.must(err)
			r.must(r.model.Registry.Register(model.Schema{Subject: subject, Text: text, ID: id}))
			accepted++
		}
	}
	if accepted != 1 {
		r.violate("schema", "%d of %d registrations that exclude each other were accepted", accepted, len(texts))
	}
}

func (r *run) checkSchemas() {
	for _, subject := range r.model.Registry.ListSubjects() {
		var ids []int32
		err := r.askRegistry("a subject", func(ctx context.Context, c *schemaclient.Client) error {
			numbers, err := c.ListVersions(ctx, subject, false)
			for ids = nil; err == nil && len(ids) < len(numbers); {
				var v schemaclient.Version
				v, err = c.GetVersion(ctx, subject, numbers[len(ids)], false)
				ids = append(ids, v.ID)
			}
			return err
		})
		if want := r.model.Registry.ListVersions(subject); !slices.Equal(ids, want) {
			r.violate("schema", "subject %s has the IDs %v, want %v: %v", subject, ids, want, err)
		}
	}
	for _, want := range r.model.Registry.Schemas {
		var got schemaclient.Schema
		err := r.askRegistry("a schema", func(ctx context.Context, c *schemaclient.Client) (err error) {
			got, err = c.GetSchema(ctx, want.ID)
			return err
		})
		// A broker's cache can still have a purged one.
		if got.Text != want.Text && !(want.Purged && schemaclient.HasCode(err, schemaclient.SchemaNotFound)) {
			r.violate("schema", "schema %d is %q, want %q: %v", want.ID, got.Text, want.Text, err)
		}
	}
}
