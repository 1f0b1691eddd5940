"""A NumPy client that answers recorded messages, and imports no PyTorch itself."""

from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from fl_lowrank.flower.internals import Mod, TaskIdentity


def build_app(*mods: Mod) -> ClientApp:
    """Return an app that shrinks the array ``w``."""
    app = ClientApp(mods=list(mods))

    @app.train()
    def shrink(message: Message, context: Context) -> Message:
        arrays = ArrayRecord({"w": Array(0.9 * message.content["arrays"]["w"].numpy())})
        content = {"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=message)

    return app


def answer(call: tuple[Message, Context], *mods: Mod) -> RecordDict:
    """Return the content of the app's reply to a message with its Context."""
    message, context = call
    TaskIdentity.task_id = 1
    TaskIdentity.run_id, TaskIdentity.node_id = context.run_id, context.node_id
    return build_app(*mods)(message, context).content


def train(call: tuple[Message, Context], mod: Mod) -> str:
    """Answer a training message, and return the type of the reply's only array."""
    (array,) = answer(call, mod)["arrays"].values()
    return array.stype
