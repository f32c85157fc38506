package lake

import (
	"context"
	"fmt"
	"maps"
	"sync"

	"github.com/apache/iceberg-go"
	iceio "github.com/apache/iceberg-go/io"
	"github.com/apache/iceberg-go/table"
)

// Uncompressed makes tables whose files can be searched for text. The zstd library also shares
// channels between calls, which a synctest bubble does not allow.
type Uncompressed struct{ Catalog }

func (c Uncompressed) create(ctx context.Context, name string, d definition) error {
	d.properties = maps.Clone(d.properties)
	d.properties[table.ParquetCompressionKey] = "uncompressed"
	return c.Catalog.create(ctx, name, d)
}

// Server has the rules of a catalog server for one table: it checks only a commit's requirements.
type Server struct {
	mu       sync.Mutex
	metadata table.Metadata
	commits  int
}

// Connect returns a client, which passes each of its requests to send.
func (s *Server) Connect(root Place, send func(context.Context, func() error) error) Catalog {
	return serverClient{s, root, send}
}

type serverClient struct {
	server *Server
	root   Place
	send   func(context.Context, func() error) error
}

func (c serverClient) call(ctx context.Context, name string, handle func(*Server) error) (*version, error) {
	place, _ := c.root.enter(name)
	result := make(chan *version, 1)
	if err := c.send(ctx, func() error {
		c.server.mu.Lock()
		defer c.server.mu.Unlock()
		err := handle(c.server)
		result <- &version{Metadata: c.server.metadata, file: fmt.Sprint(c.server.commits), place: place}
		return err
	}); err != nil {
		return nil, err
	}
	return <-result, nil
}

func (c serverClient) load(ctx context.Context, name string, _ hint) (*version, error) {
	return c.call(ctx, name, func(s *Server) error {
		if s.metadata == nil {
			return ErrNoTable
		}
		return nil
	})
}

func (c serverClient) create(ctx context.Context, name string, d definition) error {
	_, err := c.call(ctx, name, func(s *Server) (err error) {
		if s.metadata == nil {
			s.metadata, err = table.NewMetadata(
				d.schema,
				d.spec,
				table.UnsortedSortOrder,
				c.root.locate(name),
				d.properties,
			)
		}
		return err
	})
	return err
}

func (c serverClient) commit(ctx context.Context, name string, _ *version, ch change) (*version, error) {
	return c.call(ctx, name, func(s *Server) error {
		for _, r := range ch.requirements {
			if r.Validate(s.metadata) != nil {
				return ErrChanged
			}
		}
		next, err := table.UpdateTableMetadata(s.metadata, ch.updates, "")
		if err != nil {
			return ErrChanged
		}
		s.metadata, s.commits = next, s.commits+1
		return nil
	})
}

func (serverClient) tidy(context.Context, *version) error { return nil }

// OpenAsEngine returns a table on which the library acts as another engine would.
func OpenAsEngine(ctx context.Context, c Catalog, name string) (*table.Table, error) {
	return engine{c}.LoadTable(ctx, table.Identifier{name})
}

type engine struct{ catalog Catalog }

func (e engine) LoadTable(ctx context.Context, id table.Identifier) (*table.Table, error) {
	v, err := e.catalog.load(ctx, id[0], hint{})
	if err != nil {
		return nil, err
	}
	return table.New(id, v.Metadata, v.file, func(ctx context.Context) (iceio.IO, error) {
		return engineIO{&libraryIO{ctx: ctx, place: v.place}}, nil
	}, e), nil
}

func (e engine) CommitTable(
	ctx context.Context, id table.Identifier, requirements []table.Requirement, updates []table.Update,
) (table.Metadata, string, error) {
	base, err := e.catalog.load(ctx, id[0], hint{})
	for i := 0; err == nil && i < len(requirements); i++ {
		err = requirements[i].Validate(base.Metadata)
	}
	if err != nil {
		return nil, "", err
	}
	next, err := e.catalog.commit(ctx, id[0], base, change{requirements, updates})
	if err != nil {
		return nil, "", err
	}
	return next.Metadata, next.file, nil
}

// engineIO creates and deletes the files that the library names, except for metadata files.
type engineIO struct{ *libraryIO }

func (e engineIO) Create(name string) (iceio.FileWriter, error) {
	key, _ := e.place.findKey(name)
	return &newFile{io: e.libraryIO, key: key}, nil
}

func (e engineIO) Remove(name string) error {
	if key, isInside := e.place.findKey(name); isInside && !isMetadataFile(key) {
		return e.place.Bucket.Delete(e.ctx, []string{key})[0]
	}
	return nil
}

func isMetadataFile(key string) bool {
	var number int64
	_, err := fmt.Sscanf(key, "metadata/v%d.metadata.json", &number)
	return err == nil
}

// ListCurrentFiles returns the data files of the loaded version.
func (t *Table) ListCurrentFiles(ctx context.Context) (all []iceberg.DataFile, _ error) {
	for f, err := range t.listDataFiles(ctx, *t.current.CurrentSnapshot()) {
		if err != nil {
			return nil, err
		}
		all = append(all, f)
	}
	return all, nil
}

// ListNeeded returns the keys of the files that the snapshots of the loaded version need.
func (t *Table) ListNeeded(ctx context.Context) (map[string]bool, error) {
	err := t.indexFiles(ctx)
	return t.listNeeded(t.current.Snapshots()), err
}

// UpdateAsEngine commits updates for which the library has no operation.
func UpdateAsEngine(ctx context.Context, c Catalog, name string, updates []table.Update) error {
	_, _, err := engine{c}.CommitTable(ctx, table.Identifier{name}, nil, updates)
	return err
}

// Overtaken responds to a commit with the version that the table has after Meanwhile.
type Overtaken struct {
	Catalog
	Meanwhile func()
}

func (c Overtaken) commit(ctx context.Context, name string, base *version, ch change) (*version, error) {
	if _, err := c.Catalog.commit(ctx, name, base, ch); err != nil {
		return nil, err
	}
	c.Meanwhile()
	return c.load(ctx, name, hint{})
}
