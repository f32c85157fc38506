// Package census compares the redundancy that a cluster reports with the segment files on its disks
// (INV-N2). It works on simulated and real clusters.
package census

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strconv"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/vfs"
)

// Broker is a running broker.
type Broker struct {
	Data   vfs.FS // its data directory
	OpsURL string
}

// Cluster gives access to a cluster. Brokers holds those that are running, by their IDs.
type Cluster struct {
	Admin   malachiv1connect.AdminServiceClient
	HTTP    *http.Client
	Brokers map[string]Broker
}

// Missing counts the sealed segments that have too few complete files, and the bytes of the files
// that they lack.
type Missing struct{ Segments, Bytes int64 }

// Compare returns what is missing on the disks. It fails if a broker is listed as a replica without
// a complete file, or if the status or the metrics count differently. That can be temporary during
// a seal or a repair, so callers poll.
func (c Cluster) Compare(ctx context.Context) (missing Missing, _ error) {
	segments, err := c.listSegments(ctx)
	if err != nil {
		return missing, err
	}
	for _, seg := range segments {
		lacking, err := c.countLackingFiles(seg)
		if err != nil {
			return missing, err
		}
		if lacking > 0 {
			missing.Segments++
			missing.Bytes += lacking * int64(seg.GetBytes())
		}
	}
	status, err := c.Admin.GetClusterStatus(ctx, &v1.GetClusterStatusRequest{})
	if err != nil {
		return missing, err
	}
	copies := status.GetCopies()
	if missing != (Missing{copies.GetShortSegments(), copies.GetMissingBytes()}) {
		return missing, fmt.Errorf("the disks lack %+v, but the status has %v", missing, copies)
	}
	for name, want := range map[string]int64{
		"malachi_segments_short":         missing.Segments + copies.GetShortOpen(),
		"malachi_segments_missing_bytes": missing.Bytes,
	} {
		samples, err := c.ReadMetric(ctx, name)
		if err != nil {
			return missing, err
		}
		var sum int64
		for _, sample := range samples {
			sum += int64(sample)
		}
		if sum != want {
			return missing, fmt.Errorf("the disks lack %+v, but %s is %v", missing, name, samples)
		}
	}
	return missing, nil
}

// listSegments returns the segments of all topics.
func (c Cluster) listSegments(ctx context.Context) (all []*v1.Segment, _ error) {
	names := []string{transaction.StagingTopic}
	for page := new(v1.PageRequest); ; {
		res, err := c.Admin.ListTopics(ctx, &v1.ListTopicsRequest{Page: page})
		if err != nil {
			return nil, err
		}
		for _, t := range res.GetTopics() {
			names = append(names, t.GetName())
		}
		if page.PageToken = res.GetNextPageToken(); page.PageToken == "" {
			break
		}
	}
	for _, name := range names {
		for page := new(v1.PageRequest); ; {
			res, err := c.Admin.ListSegments(ctx, &v1.ListSegmentsRequest{Topic: name, Page: page})
			if err != nil && client.AsError("", err).Reason != v1.Reason_TOPIC_NOT_FOUND {
				return nil, err
			}
			all = append(all, res.GetSegments()...)
			if page.PageToken = res.GetNextPageToken(); page.PageToken == "" {
				break
			}
		}
	}
	return all, nil
}

// countLackingFiles verifies the replicas of a sealed segment, and returns how many more it needs.
func (c Cluster) countLackingFiles(seg *v1.Segment) (int64, error) {
	lacking := int64(seg.GetCopiesWanted())
	if seg.GetState() != v1.Segment_SEALED || lacking == 0 {
		return 0, nil
	}
	for _, id := range seg.GetReplicas() {
		b, isRunning := c.Brokers[id]
		if !isRunning {
			continue
		}
		if err := verifyFile(b.Data, seg); err != nil {
			return 0, fmt.Errorf("broker %s counts as a replica of %s: %w", id, seg.GetId(), err)
		}
		lacking--
	}
	return lacking, nil
}

// verifyFile returns nil if a file has all batches of a segment. It ignores the footer, which a
// disk without any free space cannot write.
func verifyFile(disk vfs.FS, seg *v1.Segment) error {
	if seg.LostFrom != nil { // the API does not describe the rest
		return nil
	}
	id, err := storage.ParseSegmentID(seg.GetId())
	if err != nil {
		return err
	}
	file, err := disk.Open(layout.FileName(id))
	if err != nil {
		return err
	}
	defer func() { _ = file.Close() }() // opened for reading only
	header, raw, err := segment.ReadHeader(file)
	if err != nil {
		return err
	}
	found := segment.NewSummary(header, len(raw))
	if err := segment.Scan(file, &found, int64(seg.GetBytes()), nil); err != nil {
		return err
	}
	if digest := fmt.Sprintf("%016x", uint64(found.Digest)); digest != seg.GetDigest() {
		return fmt.Errorf("its file has the digest %s, want %s", digest, seg.GetDigest())
	}
	return nil
}

// ReadMetric returns each broker's value of a metric that has one series.
func (c Cluster) ReadMetric(ctx context.Context, name string) (samples []float64, _ error) {
	line := regexp.MustCompile(`(?m)^` + name + `(?:\{.*\})? (\S+)$`)
	for id, b := range c.Brokers {
		page, err := c.scrape(ctx, b)
		if err != nil {
			return nil, err
		}
		match := line.FindSubmatch(page)
		if match == nil {
			return nil, fmt.Errorf("broker %s does not report %s", id, name)
		}
		sample, err := strconv.ParseFloat(string(match[1]), 64)
		if err != nil {
			return nil, err
		}
		samples = append(samples, sample)
	}
	return samples, nil
}

// ScrapeAll returns the metrics of all brokers, one after another.
func (c Cluster) ScrapeAll(ctx context.Context) (string, error) {
	var pages []byte
	for _, b := range c.Brokers {
		page, err := c.scrape(ctx, b)
		if err != nil {
			return "", err
		}
		pages = append(pages, page...)
	}
	return string(pages), nil
}

func (c Cluster) scrape(ctx context.Context, b Broker) ([]byte, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, b.OpsURL+"/metrics", nil)
	if err != nil {
		return nil, err
	}
	res, err := c.HTTP.Do(req)
	if err != nil {
		return nil, err
	}
	defer func() { _ = res.Body.Close() }()
	return io.ReadAll(res.Body)
}
