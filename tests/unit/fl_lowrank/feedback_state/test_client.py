"""A client reports a discarded residual until the server has acknowledged a reply."""

from tests.support.mod_requests import Client, reply_in

UNKNOWN_UPDATE = 12345


def test_a_discarded_residual_is_reported_until_it_is_acknowledged():
    client, reports = Client(), []

    def serve(applied):
        number = len(reports) + 1
        answer = client.serve(
            codec="*: topk(k=3)", request_id=(1, number), applied=applied
        )
        reply = reply_in(answer)
        reports.append(reply.error_dropped)
        return reply.update_id

    serve(serve(0))
    serve(UNKNOWN_UPDATE)  # this reply is lost
    serve(serve(serve(UNKNOWN_UPDATE)))
    assert reports == [False, False, True, True, False, False]
