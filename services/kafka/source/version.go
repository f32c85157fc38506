package source

import (
	"context"
	"slices"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/storage"
)

// levelFeature is a feature of Kafka that Malachi lists from feature level 21.
const levelFeature = "group.version"

// checkedCluster is what checkVersion has learned about a cluster.
type checkedCluster struct {
	id                            string
	isMalachi, describesProducers bool
}

// checkVersion returns ErrTooOld for a Malachi cluster that may have brokers before 0.6.0. Those
// answer a fetch for a deleted topic's ID with the records of the next topic of that name. The
// feature level covers all brokers and never falls, so one check of one broker is enough.
func (c *Client) checkVersion(ctx context.Context, clusterID string) error {
	checked := c.checked.Load()
	_, otherFormat := storage.ParseClusterID(clusterID)
	if otherFormat != nil {
		c.checked.Store(nil)
	}
	if otherFormat != nil || (checked != nil && checked.id == clusterID) {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	req := kmsg.NewPtrApiVersionsRequest()
	req.ClientSoftwareName, req.ClientSoftwareVersion = mirror.SoftwareName, mirror.SoftwareVersion
	res, err := req.RequestWith(ctx, c.kafka)
	if err == nil {
		err = kerr.ErrorForCode(res.ErrorCode)
	}
	if err != nil {
		return explain("read the versions", err)
	}
	hasAPI := func(key kmsg.Key) bool {
		return slices.ContainsFunc(res.ApiKeys, func(api kmsg.ApiVersionsResponseApiKey) bool {
			return api.ApiKey == key.Int16()
		})
	}
	// Kafka can be given an ID of Malachi's format, but every version since 0.11 has this API.
	isKafka := hasAPI(kmsg.OffsetForLeaderEpoch)
	hasLevel := slices.ContainsFunc(res.FinalizedFeatures, func(f kmsg.ApiVersionsResponseFinalizedFeature) bool {
		return f.Name == levelFeature
	})
	if !isKafka && !hasLevel {
		return ErrTooOld
	}
	c.checked.Store(&checkedCluster{
		id: clusterID, isMalachi: !isKafka, describesProducers: hasAPI(kmsg.DescribeProducers),
	})
	return nil
}
