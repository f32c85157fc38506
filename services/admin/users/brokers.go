package users

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/storage"
)

const (
	// brokerTimeout is how long a call waits for the other brokers.
	brokerTimeout = 5 * time.Second
	confirmRetry  = 200 * time.Millisecond
)

// askBrokers calls ask concurrently for every broker that has ever started, and returns those for
// which it failed.
func (s *Service) askBrokers(
	ctx context.Context, ask func(context.Context, storage.BrokerID, intrav1connect.AccessPeerServiceHandler) error,
) (failed []string) {
	ctx, cancel := context.WithTimeout(ctx, brokerTimeout)
	defer cancel()
	brokers := s.deps.ControlPlane.CachedState().Brokers
	errs := make([]error, len(brokers))
	var calls each.Group
	for i, b := range brokers {
		client, err := s.deps.Peers.Client(b.ID)
		switch {
		case b.ID == s.cfg.Self:
			calls.Go(func() { errs[i] = ask(ctx, b.ID, s) })
		case b.Boot == 0:
		case err != nil:
			errs[i] = err
		default:
			calls.Go(func() { errs[i] = ask(ctx, b.ID, intrav1connect.NewAccessPeerServiceClient(client)) })
		}
	}
	calls.Wait()
	for i, err := range errs {
		if err != nil {
			failed = append(failed, brokers[i].ID.String())
		}
	}
	return failed
}

// Confirm waits until all brokers have applied a version, and returns those that did not in time.
func (s *Service) Confirm(ctx context.Context, version uint64) []string {
	return s.askBrokers(ctx,
		func(ctx context.Context, _ storage.BrokerID, b intrav1connect.AccessPeerServiceHandler) error {
			for {
				_, err := b.ConfirmAccess(ctx, &intrav1.ConfirmAccessRequest{Version: version})
				if err == nil || pause.For(ctx, confirmRetry) != nil {
					return err
				}
			}
		})
}

// ConfirmAccess returns once this broker decides by a version of the access state or a later one.
func (s *Service) ConfirmAccess(
	ctx context.Context, req *intrav1.ConfirmAccessRequest,
) (*intrav1.ConfirmAccessResponse, error) {
	isApplied := func() bool { return s.deps.ControlPlane.CachedState().Access.Version() >= req.GetVersion() }
	if !isApplied() {
		if _, err := s.deps.ControlPlane.ReadState(ctx); err != nil {
			return nil, err
		}
	}
	if !isApplied() {
		return nil, fmt.Errorf("access version %d is not applied: %w", req.GetVersion(), storage.ErrUnavailable)
	}
	return &intrav1.ConfirmAccessResponse{}, nil
}

// GetAccessUsage reports this broker's denials, key use and settings.
func (s *Service) GetAccessUsage(
	context.Context, *intrav1.GetAccessUsageRequest,
) (*intrav1.GetAccessUsageResponse, error) {
	out := &intrav1.GetAccessUsageResponse{
		MutualTls: s.cfg.MutualTLS, OidcIssuer: s.cfg.OIDC.GetIssuer(), ClientCa: s.cfg.ClientCA,
		OidcExtraIssuers: s.deps.Issuers.ExtraIssuers(), OidcMissingKeys: s.deps.Issuers.MissingKeys(),
	}
	for _, k := range s.cfg.AdminKeys {
		out.AdminKeys = append(out.AdminKeys, k.ID())
	}
	out.AdminKeys = slices.Compact(slices.Sorted(slices.Values(out.AdminKeys)))
	denials, keys := s.deps.Gate.Usage()
	for _, d := range denials {
		m := &v1.Denial{
			User: d.User, Address: d.Address, Message: d.Text, Procedure: d.Route, Count: d.Count,
			LastTime: timestamppb.New(d.Last),
		}
		if d.Grantable {
			m.Missing = gate.GrantsToProto(access.Grants{d.Grant})
		}
		out.Denials = append(out.Denials, m)
	}
	for _, k := range keys {
		out.Keys = append(out.Keys, &v1.KeyUse{User: k.User, KeyId: k.Key.ID(), LastTime: timestamppb.New(k.Last)})
	}
	return out, nil
}

// GetAccessStatus merges the reports of all brokers. It works without a quorum.
func (s *Service) GetAccessStatus(
	ctx context.Context, _ *v1.GetAccessStatusRequest,
) (*v1.GetAccessStatusResponse, error) {
	var (
		mu      sync.Mutex
		reports = map[storage.BrokerID]*intrav1.GetAccessUsageResponse{}
		version = s.deps.ControlPlane.CachedState().Access.Version()
	)
	out := &v1.GetAccessStatusResponse{}
	out.UnreachableBrokers = s.askBrokers(ctx,
		func(ctx context.Context, id storage.BrokerID, b intrav1connect.AccessPeerServiceHandler) error {
			// Best effort, so that denials which a new grant resolves are gone from the report.
			callCtx, cancel := context.WithTimeout(ctx, time.Second)
			defer cancel()
			_, _ = b.ConfirmAccess(callCtx, &intrav1.ConfirmAccessRequest{Version: version})
			report, err := b.GetAccessUsage(ctx, &intrav1.GetAccessUsageRequest{})
			if err == nil {
				mu.Lock()
				defer mu.Unlock()
				reports[id] = report
			}
			return err
		})
	st := s.deps.ControlPlane.CachedState()
	out.Mode, out.Warnings = v1.AccessMode(st.Access.Mode()), findWeaknesses(reports)
	out.Warnings = append(out.Warnings, findIgnoredCertificates(&st.Access, reports)...)
	out.Denials, out.Keys = mergeReports(reports, st.Access.Mode())
	return out, nil
}

// mergeReports sums the brokers' denials, and returns the newest gate.MaxDenials of them. It also
// returns the last use of each key.
func mergeReports(
	reports map[storage.BrokerID]*intrav1.GetAccessUsageResponse, mode access.Mode,
) ([]*v1.Denial, []*v1.KeyUse) {
	type kind struct {
		user, address, message, missing string
		despiteMode                     bool
	}
	denials, keys := map[kind]*v1.Denial{}, map[[2]string]*v1.KeyUse{}
	for _, r := range reports {
		for _, d := range r.GetDenials() {
			id := kind{
				d.GetUser(), d.GetAddress(), d.GetMessage(), d.GetMissing().String(),
				gate.IsEnforcedDespite(mode, d.GetProcedure()),
			}
			if other := denials[id]; other != nil {
				if other.GetLastTime().AsTime().After(d.GetLastTime().AsTime()) {
					d, other = other, d
				}
				d.Count += other.GetCount()
			}
			denials[id] = d
		}
		for _, k := range r.GetKeys() {
			id := [2]string{k.GetUser(), k.GetKeyId()}
			if !keys[id].GetLastTime().AsTime().After(k.GetLastTime().AsTime()) {
				keys[id] = k
			}
		}
	}
	newest := slices.SortedFunc(maps.Values(denials), func(a, b *v1.Denial) int {
		return b.GetLastTime().AsTime().Compare(a.GetLastTime().AsTime())
	})
	return newest[:min(len(newest), gate.MaxDenials)], slices.SortedFunc(maps.Values(keys), func(a, b *v1.KeyUse) int {
		return cmp.Or(strings.Compare(a.GetUser(), b.GetUser()), strings.Compare(a.GetKeyId(), b.GetKeyId()))
	})
}

// findIgnoredCertificates warns if users have certificates that a broker does not ask for.
func findIgnoredCertificates(st *access.State, reports map[storage.BrokerID]*intrav1.GetAccessUsageResponse) []string {
	var without []string
	for _, id := range slices.Sorted(maps.Keys(reports)) {
		if !reports[id].GetClientCa() {
			without = append(without, id.String())
		}
	}
	hasCertificate := func(u *access.User) bool { return len(u.Certificates) > 0 }
	if without == nil || !slices.ContainsFunc(st.Users(""), hasCertificate) {
		return nil
	}
	return []string{"users have certificates, which some brokers ignore: set tls_client_ca on " +
		strings.Join(without, ", ")}
}

// findWeaknesses compares the settings of the brokers.
func findWeaknesses(reports map[storage.BrokerID]*intrav1.GetAccessUsageResponse) (warnings []string) {
	var plaintext []string
	adminKeys, issuers, extraIssuers := map[string][]string{}, map[string][]string{}, map[string][]string{}
	for _, id := range slices.Sorted(maps.Keys(reports)) {
		r := reports[id]
		if !r.GetMutualTls() {
			plaintext = append(plaintext, id.String())
		}
		keys := strings.Join(r.GetAdminKeys(), " ")
		adminKeys[keys] = append(adminKeys[keys], id.String())
		issuers[r.GetOidcIssuer()] = append(issuers[r.GetOidcIssuer()], id.String())
		extra := strings.Join(r.GetOidcExtraIssuers(), " ")
		extraIssuers[extra] = append(extraIssuers[extra], id.String())
		for _, issuer := range slices.Sorted(maps.Keys(r.GetOidcMissingKeys())) {
			warnings = append(warnings, fmt.Sprintf("broker %s has never fetched a signing key of %s, so it accepts "+
				"none of its tokens: check the URL, the network or the keys file: %s",
				id, issuer, r.GetOidcMissingKeys()[issuer]))
		}
	}
	if len(plaintext) > 0 {
		warnings = append(warnings, "anyone who reaches the rpc or raft port bypasses all grants, on loopback too: "+
			"set tls_ca on "+strings.Join(plaintext, ", "))
	}
	for _, setting := range []struct {
		name    string
		brokers map[string][]string
	}{{"admin_keys", adminKeys}, {"oidc_issuer", issuers}, {"oidc_extra_issuers", extraIssuers}} {
		var groups []string
		for _, value := range slices.Sorted(maps.Keys(setting.brokers)) {
			groups = append(groups, cmp.Or(value, "none")+" on "+strings.Join(setting.brokers[value], ", "))
		}
		if len(groups) > 1 {
			warnings = append(warnings, setting.name+" differs between brokers: "+strings.Join(groups, "; "))
		}
	}
	return warnings
}
