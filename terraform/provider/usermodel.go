package provider

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/types"
	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/values"
)

// userModel holds a malachi_user whose configured values are all known. A nil list is null.
type userModel struct {
	Name            string       `tfsdk:"name"`
	Write           []string     `tfsdk:"write"`
	Read            []string     `tfsdk:"read"`
	Consume         []string     `tfsdk:"consume"`
	Group           []string     `tfsdk:"group"`
	Transaction     []string     `tfsdk:"transaction"`
	Subject         []string     `tfsdk:"subject"`
	Manage          []string     `tfsdk:"manage"`
	Policy          []string     `tfsdk:"policy"`
	Cluster         types.String `tfsdk:"cluster"`
	OIDC            []string     `tfsdk:"oidc"`
	Keys            []keyModel   `tfsdk:"keys"`
	Certificates    []string     `tfsdk:"certificates"`
	Password        types.String `tfsdk:"password_wo"` // null in plans and states
	PasswordVersion types.Int64  `tfsdk:"password_wo_version"`
	WriteRate       types.String `tfsdk:"write_rate"`
	ReadRate        types.String `tfsdk:"read_rate"`
	OpenCalls       types.Int64  `tfsdk:"open_calls"`
	Ranges          types.Int64  `tfsdk:"ranges"`
	Version         types.Int64  `tfsdk:"version"`
}

type keyModel struct {
	Hash    string       `tfsdk:"hash"`
	Expires types.String `tfsdk:"expires"`
}

func parseRole(s string) (v1.ClusterRole, error) {
	if !slices.Contains([]string{"view", "operate", "admin"}, s) {
		return 0, fmt.Errorf("cluster %q: want view, operate or admin", s)
	}
	return v1.ClusterRole(v1.ClusterRole_value[strings.ToUpper(s)]), nil
}

func parseRate(s string) (uint64, error) {
	if s == "off" {
		return 0, nil
	}
	n, err := values.Size(strings.TrimSuffix(s, "/s"))
	if err != nil {
		return 0, fmt.Errorf("rate %q: %w; or off", s, err)
	}
	return n, nil
}

// parseExpiry accepts only absolute times, because a relative one would move with each plan.
func parseExpiry(s string) (*timestamppb.Timestamp, error) {
	for _, layout := range []string{time.RFC3339, time.DateOnly} {
		if at, err := time.Parse(layout, s); err == nil {
			return timestamppb.New(at), nil
		}
	}
	return nil, fmt.Errorf("expires %q: want a time such as 2030-01-31T12:00:00Z, or a date", s)
}

// parseIfSet returns the zero value for null.
func parseIfSet[T any](s types.String, parse func(string) (T, error)) (none T, _ error) {
	if s.IsNull() {
		return none, nil
	}
	return parse(s.ValueString())
}

func (k keyModel) toAPI() (*v1.ApiKey, error) {
	hash, badHash := access.ParseKeyHash(k.Hash)
	expiry, badExpiry := parseIfSet(k.Expires, parseExpiry)
	return &v1.ApiKey{Hash: hash.String(), ExpireTime: expiry}, errors.Join(badHash, badExpiry)
}

func (m userModel) toAPI() (*v1.User, error) {
	role, badRole := parseIfSet(m.Cluster, parseRole)
	write, badWrite := parseIfSet(m.WriteRate, parseRate)
	read, badRead := parseIfSet(m.ReadRate, parseRate)
	u := &v1.User{
		Name: m.Name, Oidc: m.OIDC,
		Grants: &v1.Grants{
			Write: m.Write, Read: m.Read, Consume: m.Consume, Manage: m.Manage, Policy: m.Policy, Cluster: role,
			Group: m.Group, Transaction: m.Transaction, Subject: m.Subject,
		},
		Limits: &v1.UserLimits{
			WriteBytesPerSecond: write, ReadBytesPerSecond: read, OpenCalls: uint32(m.OpenCalls.ValueInt64()),
			Ranges: uint32(m.Ranges.ValueInt64()),
		},
	}
	if m.Certificates != nil {
		u.Certificates = &v1.Certificates{Subjects: m.Certificates}
	}
	errs := []error{badRole, badWrite, badRead}
	for _, k := range m.Keys {
		key, err := k.toAPI()
		u.Keys, errs = append(u.Keys, key), append(errs, err)
	}
	return u, errors.Join(errs...)
}

// refreshedFrom returns the stored user. Values that have not changed keep their spelling in m.
func (m userModel) refreshedFrom(u *v1.User) userModel {
	g, limits := u.GetGrants(), u.GetLimits()
	out := userModel{
		Name:        u.GetName(),
		Write:       refreshList(m.Write, g.GetWrite()),
		Read:        refreshList(m.Read, g.GetRead()),
		Consume:     refreshList(m.Consume, g.GetConsume()),
		Group:       refreshList(m.Group, g.GetGroup()),
		Transaction: refreshList(m.Transaction, g.GetTransaction()),
		Subject:     refreshList(m.Subject, g.GetSubject()),
		Manage:      refreshList(m.Manage, g.GetManage()),
		Policy:      refreshList(m.Policy, g.GetPolicy()),
		OIDC:        refreshList(m.OIDC, u.GetOidc()),
		WriteRate:   refreshRate(m.WriteRate, limits.GetWriteBytesPerSecond()),
		ReadRate:    refreshRate(m.ReadRate, limits.GetReadBytesPerSecond()),
		OpenCalls:   refreshCount(m.OpenCalls, limits.GetOpenCalls()),
		Ranges:      refreshCount(m.Ranges, limits.GetRanges()),
		Version:     types.Int64Value(int64(u.GetVersion())),
	}
	if g.GetCluster() != v1.ClusterRole_CLUSTER_ROLE_UNSPECIFIED {
		out.Cluster = types.StringValue(strings.ToLower(g.GetCluster().String()))
	}
	out.Certificates = refreshList(m.Certificates, u.GetCertificates().GetSubjects())
	if u.GetPasswords() != nil { // otherwise, the next apply sets it again
		out.PasswordVersion = m.PasswordVersion
	}
	var keys []keyModel
	for _, stored := range u.GetKeys() {
		keys = append(keys, m.refreshKey(stored))
	}
	out.Keys = refreshList(m.Keys, keys)
	return out
}

// refreshList keeps the difference between null and an empty list, which the API does not have.
func refreshList[T any](known, stored []T) []T {
	if len(stored) == 0 {
		return known[:0]
	}
	return stored
}

func refreshRate(known types.String, stored uint64) types.String {
	switch n, _ := parseIfSet(known, parseRate); { // the state holds only valid rates
	case n == stored:
		return known
	case stored == 0:
		return types.StringNull()
	}
	return types.StringValue(values.SizeText(stored))
}

func (m userModel) refreshKey(stored *v1.ApiKey) keyModel {
	for _, known := range m.Keys {
		if k, err := known.toAPI(); err == nil && k.GetHash() == stored.GetHash() &&
			k.GetExpireTime().AsTime().Equal(stored.GetExpireTime().AsTime()) {
			return known
		}
	}
	out := keyModel{Hash: stored.GetHash()}
	if at := stored.GetExpireTime(); at != nil {
		out.Expires = types.StringValue(at.AsTime().Format(time.RFC3339Nano))
	}
	return out
}

// refreshCount keeps an unset limit unset while the stored one is 0.
func refreshCount(known types.Int64, stored uint32) types.Int64 {
	if int64(stored) == known.ValueInt64() {
		return known
	}
	return types.Int64Value(int64(stored))
}
